"""text_csv on files as people save them: gaps, encodings, Excel, titles, and backslashes."""

import csv
import io

import pytest

from fedlocal.data import text_csv
from fedlocal.data.loaders.text.vocabulary import split_words

PLAIN = "text,label\nböse,neg\ngut,pos\nböse gut,neg\ngut,pos\n"
# Tokens of length 2, and labels: gut is 2 and böse 3.
RIGHT = [[0, 3], [0, 2], [3, 2], [0, 2]], [0, 1, 0, 1]
NUMBERS = "1,böse\n2,gut\n1,böse gut\n2,gut\n"


@pytest.fixture
def read(tmp_path):
    def read(content, length=2, **options):
        path = tmp_path / "a.csv"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        data = text_csv(path, length, min_count=1, test_fraction=0, **options)
        return data.x_train.tolist(), data.y_train.tolist()

    return read


def workbook(content):
    book = pytest.importorskip("openpyxl").Workbook()
    for row in csv.reader(content.splitlines()):
        book.active.append([int(cell) if cell.isdigit() else cell or None for cell in row])
    book.save(file := io.BytesIO())
    return file.getvalue()


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (PLAIN + "neu,\nneu, \n", "line 6 and 1 more, column label: left out, as the class is mis"),
        (NUMBERS + ",neu\n", "line 5, column 1: left out, as the class is missing"),
        (
            PLAIN.replace("neg", "0").replace("pos", "1") + "neu,NA\n",
            "line 6, column label: left out, as the class is NA",
        ),
        (PLAIN + "text,label\n", "line 6: left out: a repeated header"),
        ("Reviews,\n,\n" + PLAIN, "line 1: left out above the table"),
        ("# From: a, b\n# 2020\n" + NUMBERS, "line 1 and 1 more: left out above the table"),
        ("sep=;\n" + PLAIN.replace(",", ";"), "line 1: left out above the table"),
        ("x1,neu\n" + NUMBERS, "line 1: treated as the header: column 1 has no class number"),
        (PLAIN.encode("cp1252"), "read as cp1252"),
        (PLAIN.encode("utf-16-le"), ""),
        (PLAIN.replace("pos\n", "pos\n  \n,\n"), ""),
        (PLAIN.replace("neg", "\uff4eeg", 1), ""),
        (PLAIN.replace("neg", "a\xa0b", 1).replace("neg", "a b"), ""),
        (PLAIN.replace("neg", "1.0", 1).replace("neg", "1").replace("pos", "2"), ""),
        (NUMBERS.replace("2,", "2.0,"), ""),
        (
            "id,text,label\n7,böse,neg\n,gut,pos\n8,böse gut,neg\n9,gut,pos\n",
            "and the text is read from text",
        ),
    ],
)
def test_forms_of_one_file(read, caplog, content, said):
    assert read(content) == RIGHT
    assert said in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("content", [PLAIN, NUMBERS, "Reviews\n\n" + PLAIN + "neu,\n"])
def test_excel(read, content):
    assert read(workbook(content)) == RIGHT


def test_another_encoding_is_asked_for(read):
    content = PLAIN.replace("böse", "плохо").encode("cp1251")
    with pytest.raises(ValueError, match=r"line 2: not utf-8; .*плохо with encoding='cp1251'"):
        read(content)
    assert read(content, encoding="cp1251") == RIGHT
    with pytest.raises(ValueError, match=r"as text in cp12 .*; set dataset\.encoding"):
        read(content, encoding="cp12")


@pytest.mark.extended
def test_an_empty_text_is_an_example(read, caplog):
    assert read(PLAIN + ",pos\n") == ([*RIGHT[0], [0, 0]], [*RIGHT[1], 1])
    assert "line 6: the text is empty; it stays an example" in caplog.text


def test_words_for_nothing_are_texts_and_names(read):
    assert read("text,label\nnull,NA\nNA,None\nNA,NA\n") == ([[0, 3], [0, 2], [0, 2]], [0, 1, 0])


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (PLAIN + "gut,Pos\n", "line 6, column label: 'Pos' and 'pos' are two classes"),
        (PLAIN + "gut,pos.\n", "line 6, column label: 'pos.' and 'pos' are two classes"),
        ("text,label\na,1\nb,1\nc,ca. 1\n", "line 4, column label: 'ca. 1' is not a number"),
        (NUMBERS * 2 + "3,Total\n", "line 9, column 1: the class '3' has no other example"),
        ('1\t"a\n2\tb"\n2\tc\n', "line 1: quotes join several lines with tabs into one text"),
    ],
)
def test_doubts_are_named(read, caplog, content, said):
    read(content)
    assert said in caplog.text


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"\xd0\xcf\x11\xe0", "not a table of texts but an old Excel file"),
        (b"PAR1", "not a table of texts but Parquet; dataset=huggingface"),
        ('{"text": "a", "label": 1}\n', "not a table but JSON"),
        ("Details,Values\n" + PLAIN, "line 2: if this line names the columns, delete the lines"),
        (r'1,"a \"b\" c"', 'line 1: .* and write each quote inside it as ""'),
        ("text,label\na,\n", "no examples in the file"),
    ],
)
def test_refusals(read, content, message):
    with pytest.raises(ValueError, match=message):
        read(content)


def test_escapes():
    text = r"Good\n\nfood,\r\n\tdon\'t \"eat\" caf\u00e9 a\\new \ud83d\ude00"
    assert split_words(text) == ["good", "food", "don't", "eat", "café", "a", "new"]


def test_breaks_as_yelp_writes_them(read):
    escaped = '"1","a\\nb \\""c\\"""\n"2","b\\n\\na and\\or"\n'
    assert read(escaped, length=4) == read("1,a b c\n2,b a and or\n", length=4)


def test_breaks_as_ag_news_writes_them(read):
    lone = "1,dwindling\\band of\\the\n2,a\\new\n1,new\\plays\n"
    assert read(lone, length=4) == read(lone.replace("\\", " "), length=4)
