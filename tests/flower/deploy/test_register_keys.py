from fedlocal.flower.deploy.register_keys import _run_in_process


def test_flower_sees_no_project_with_the_name_of_the_connection(tmp_path, monkeypatch):
    (tmp_path / "fedlocal").mkdir()
    (tmp_path / "fedlocal/pyproject.toml").touch()
    program = tmp_path / "flwr"
    program.write_text("import os\nprint(os.path.exists('fedlocal/pyproject.toml'))")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", [])
    assert _run_in_process(str(program)) == (False, "False\n")
