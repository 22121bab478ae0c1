"""The epsilons that the server prints for its sites."""

from fedlocal.flower.server.site_noise import print_epsilons


def test_only_reported_epsilons_are_printed(capsys):
    sites = [{"name": "north", "epsilon": 1.234}, {"name": "south", "epsilon": None}]
    print_epsilons({"delta": 1e-5, "sites": sites})
    assert capsys.readouterr().out == "epsilon of this run at delta 1e-05: north 1.23\n"
