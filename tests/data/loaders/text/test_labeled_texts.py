"""text_csv on files as people save them: gaps, encodings, Excel, titles, and backslashes."""

import csv
import io

import pytest

import fedlocal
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
        (PLAIN + "neu,\nneu, \n", "line 6 and 1 more: left out, as label has no class"),
        (NUMBERS + ",neu\n", "line 5: left out, as column 1 has no class"),
        (PLAIN.replace("neg", "0").replace("pos", "1") + "neu,NA\n", "line 6: left out"),
        (PLAIN + "text,label\n", "repeated names left out"),
        ("Reviews,\n,\n" + PLAIN, "1 line above the header left out"),
        ("# From: a, b\n# 2020\n" + NUMBERS, "2 lines above the header left out"),
        ("sep=;\n" + PLAIN.replace(",", ";"), "separated by semicolons"),
        ("x1,neu\n" + NUMBERS, "the class is in x1, the text in neu"),
        (PLAIN.encode("utf-16"), ""),
        (PLAIN.replace("böse gut", r'"böse \"gut"'), ""),
        (PLAIN.replace("pos\n", "pos\n  \n,\n"), ""),
        (PLAIN.replace("neg", "\uff4eeg", 1), ""),
        (PLAIN.replace("neg", "a\xa0b", 1).replace("neg", "a b"), ""),
        (PLAIN.replace("neg", "1.0", 1).replace("neg", "1").replace("pos", "2"), ""),
        (NUMBERS.replace("2,", "2.0,"), ""),
        (
            "id,text,label\n7,böse,neg\n,gut,pos\n8,böse gut,neg\n9,gut,pos\n",
            "the text in text",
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
    with pytest.raises(ValueError, match=r"line 2: not text in utf-8; .* dataset.encoding="):
        read(content)
    assert read(content, encoding="cp1251") == RIGHT
    with pytest.raises(ValueError, match="there is no encoding 'cp12'"):
        read(content, encoding="cp12")


@pytest.mark.extended
def test_an_empty_text_is_an_example(read, caplog):
    assert read(PLAIN + ",pos\n") == ([*RIGHT[0], [0, 0]], [*RIGHT[1], 1])
    assert "line 6: the text is empty; it stays an example" in caplog.text


def test_words_for_nothing_are_texts_and_names(read):
    assert read("text,label\nnull,NA\nNA,None\nNA,NA\n") == ([[0, 3], [0, 2], [0, 2]], [0, 1, 0])


@pytest.mark.parametrize(
    ("content", "name", "said"),
    [
        (PLAIN + "gut,Pos\n", "similar_names", "Pos and pos seem to be the same name"),
        (PLAIN + "gut,pos.\n", "similar_names", "pos and pos. seem to be the same name"),
        ("text,label\na,0\nb,1\nb,1\nc,ca. 1\n", "mixed_labels", "numbers, apart from ca. 1"),
        ('1\t"a\n2\tb"\n2\tc\n', "joined_lines", "line 1: quotes join several lines with tabs"),
    ],
)
def test_doubts_are_refused_unless_accepted(read, caplog, content, name, said):
    with pytest.raises(ValueError, match=rf"{said}.*accept=\[{name}\]"):
        read(content)
    with fedlocal.accept(name):
        read(content)
    assert said in caplog.text


def test_a_copy_of_the_label_is_no_text(read):
    content = "text,label,label_text\nböse,0,neg\ngut,1,pos\nböse gut,0,neg\ngut,1,pos\n"
    with pytest.raises(ValueError, match=r"may be in text, label_text; .*dataset.text=\[text\]"):
        read(content)
    assert read(content, text=["text"]) == RIGHT


def test_several_names_of_a_class_are_refused(read):
    content = "text,label,class\nböse,0,7\ngut,1,7\nböse gut,0,8\ngut,1,8\n"
    with pytest.raises(ValueError, match=r"may be label or class; set dataset\.target=label"):
        read(content)
    assert read(content, target="label") == RIGHT


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"\xd0\xcf\x11\xe0", "not a table but an old Excel file"),
        ('{"text": "a", "label": 1}\n', "not a table but JSON"),
        ("Details,Values\n" + PLAIN, "the first line must name the columns"),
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
