"""The rate of two fast sites with `runtime.arrivals=real`, with and without a slow third site.

    uv run python benchmarks/slow_site.py [--updates 60] [--repeats 2] [--mbit 200]

Work: asynchronous Local SGD on digits, with a SuperLink and SuperNodes on this machine's loopback,
with TLS. The two cases take turns, each in a new deployment. Before each update the slow site
sleeps for nine exchanges of the preceding case, so that it needs about ten times as long.
`--mbit` limits the traffic between the sites and the coordinator, as in `deployed_round.py`.

Rates come from `arrivals.csv`, from a site's second update on.
"""

import argparse
import os
from functools import partial
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory

import pandas as pd

from benchmarks.deployed_round import limit_sites
from benchmarks.links import run_in_namespace
from fedlocal.flower.host.app_bundle import SERVER_APP, write_app
from fedlocal.utils.files.run_layout import ARRIVALS
from tests.support.deploy.loopback import LocalDeployment

SLEEPING_APP = """
import time

from flwr.clientapp import ClientApp

from fedlocal.flower import client_app


def delay(message, context, call_next):
    time.sleep(context.node_config["sleep"])
    return call_next(message, context)


app = ClientApp()
app.query()(client_app.query)
app.train(mods=[delay])(client_app.train)
app.evaluate()(client_app.evaluate)
"""


def record_arrivals(sleeps: list[float], updates: int, mbit: int | None) -> list[list[float]]:
    """Run sites that sleep for these seconds; return the times of each site's arrivals."""
    sites = len(sleeps)
    overrides = (
        f"strategy=async_local_sgd partition=iid K={sites} rounds={updates // sites}"
        " runtime=flower runtime.arrivals=real"
    )
    # A worker's socket needs a short path.
    with TemporaryDirectory(prefix="ss") as place:
        folder = Path(place)
        nodes = [{"worker": f"{place}/w{site}", "sleep": one} for site, one in enumerate(sleeps)]
        config = {"overrides": overrides, "folder": str(folder / "run")}
        app = write_app(folder / "app", "fedlocal", SERVER_APP, "sleeping:app", config)
        (app / "sleeping.py").write_text(SLEEPING_APP, encoding="utf-8")
        with (
            LocalDeployment(folder / "d", sites, nodes) as deployment,
            limit_sites(deployment, mbit),
        ):
            list(deployment.run(app))
        arrivals = pd.read_csv(folder / "run" / ARRIVALS).query("event == 'arrival'")
    return [list(arrivals.seconds[arrivals.client == site]) for site in range(sites)]


def compute_rate(times: list[float]) -> float:
    """Return a site's updates per minute."""
    if len(times) < 2:
        raise SystemExit("a site has sent fewer than two updates; give more --updates")
    return 60 * (len(times) - 1) / (times[-1] - times[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--updates", type=int, default=60)
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--mbit", type=int)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.mbit and not options.inside:
        return run_in_namespace(__file__, has_ranks=False)
    record = partial(record_arrivals, updates=options.updates, mbit=options.mbit)
    print(f"Updates per minute and site; {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}\n")
    print("| fast sites alone | beside the slow site | ratio | slow site |\n|---|---|---|---|")
    for _ in range(options.repeats):
        alone = mean(map(compute_rate, record([0, 0])))
        *fast, slow = map(compute_rate, record([0, 0, 9 * 60 / alone]))
        beside = mean(fast)
        print(f"| {alone:.1f} | {beside:.1f} | {beside / alone:.2f} | {slow:.2f} |", flush=True)


if __name__ == "__main__":
    main()
