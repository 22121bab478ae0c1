"""Small folders that a released state stores.

Runs are interrupted, finished, in a sweep, from Python, on a table, and on text.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from time import sleep
from typing import Any
from unicodedata import normalize

import numpy as np
from PIL import Image

ROUNDS = 40
RUN = (
    "dataset=synthetic", "model=logistic", "K=4", "H=3", "dtype=float64", "device=cpu",
    f"rounds={ROUNDS}", f"evaluate.every={ROUNDS}", "checkpoint.every=1",
)  # fmt: skip
# Metrics that a run which goes on must end with, equal to those of an uninterrupted one.
ENDS = ("train_loss", "test_loss", "test_accuracy", "uplink_bytes", "sim_seconds")
PICTURES = ("curves.png", "heat.png")
# Runs on files that versions of fedlocal read differently.
DATA_RUNS = {
    # Labels from 1, channels last.
    "pictures": "dataset=npz dataset.path=files/pictures.npz partition=iid model=logistic",
    # Lines of spaces between speeches.
    "play": (
        "dataset=text dataset.path=files/play.txt dataset.sequence_length=5 model.hidden=2"
        " model.embedding=2"
    ),
    # Accents in several code points, typographic apostrophes, word vectors of names.
    "texts": (
        "dataset=text_csv dataset.path=files/texts.csv dataset.word_vectors=files/words.npz"
        " dataset.length=5 partition=iid model.word_vectors=files/words.npz model.embedding=2"
        " model.filters=2"
    ),
    # Classes in another order where a Mac has written their names.
    "animals": "dataset=imagefolder dataset.path=files/animals partition=iid model=logistic",
}
DATA_LENGTH = "K=2 H=2 batch_size=4 device=cpu evaluate.every=2 checkpoint.keep=true"
# Hospitals with models of their own, and the answers of one.
TABLE = (
    "dataset=csv", "dataset.path=files/patients.csv", "dataset.client=hospital", "strategy=ditto",
    "model=logistic", "H=2", "batch_size=4", "dtype=float64", "device=cpu",
    f"rounds={ROUNDS}", f"evaluate.every={ROUNDS}", "checkpoint.every=1",
)  # fmt: skip
# Numbers of patients, which 0.3 took as an input.
MISREAD = f"dataset=csv dataset.path=files/numbered.csv model=logistic rounds=2 {DATA_LENGTH}"
# Runs that are interrupted with state on the clients or the server, or that read text.
_SYNTHETIC = "dataset=synthetic model=logistic K=4 strategy.lr=0.01"
_TOKENS = "dataset=tokens dataset.context=8 K=2 model.layers=1 model.heads=2 model.width=4"
INTERRUPTED_RUNS = {
    # Version 0.4 stores the momentum of each client, although every round resets it.
    "fedavg_momentum": f"{_SYNTHETIC} strategy=fedavg strategy.momentum=0.9",
    "scaffold_partial": f"{_SYNTHETIC} strategy=scaffold strategy.momentum=0.5 participation=0.5",
    "vrl_sgd_momentum": f"{_SYNTHETIC} strategy=vrl_sgd strategy.momentum=0.5",
    "diloco": f"{_SYNTHETIC} strategy=diloco",
    # Up to format 4 the server stores the model of a region once for each of its clients.
    "regions": (
        f"{_SYNTHETIC} strategy=hierarchical_fedavg strategy.regions=[1,0] participation=0.5"
    ),
    "error_feedback_partial": (
        f"{_SYNTHETIC} strategy=fedavg strategy.momentum=0.9 participation=0.5 uplink=topk"
        " uplink.error_feedback=true uplink.compressor.ratio=0.1"
    ),
    "tokens": f"{_TOKENS} dataset.path=text/all.bin dataset.test_windows=2 strategy=diloco",
    "tokens_start": f"{_TOKENS} dataset.path=text/split/train.bin dataset.max_tokens=200",
    "characters_start": f"{_TOKENS} dataset.path=text/input.txt dataset.max_tokens=200",
    # Most of each example is padding, and the model and its adapters have dropout.
    "instructions": (
        "dataset=instructions dataset.path=text/chats.jsonl dataset.client=site dataset.context=48"
        " model=causal_lm model.name=text/model model.lora.r=2 model.lora.dropout=0.1"
        " strategy=fedavg"
    ),
}
# Runs with settings of 0.5, and on files that later versions read differently.
INTERRUPTED_RUNS_SINCE_0_5 = {
    "client_adam": f"{_SYNTHETIC} strategy=fedadam inner=adam participation=0.5",
    "rotated_images": (
        "dataset=npz dataset.path=text/images.npz model=logistic augment=crop_flip"
        " augment.padding=1 augment.rotation=20 strategy=fedavg"
    ),
    "byte_tokens": f"{_TOKENS} dataset.path=text/bytes.bin",
    "json_lines_as_text": f"{_TOKENS} dataset.path=text/chats.jsonl",
    "chinese_reviews": (
        "dataset=text_csv dataset.path=text/reviews.csv dataset.length=5 K=2 partition=iid"
        " model.embedding=2 model.filters=2"
    ),
    "class_lists": "dataset=huggingface dataset.path=text/shards model=logistic K=2 partition=iid",
}
_IMAGES = "dataset=imagefolder dataset.path=text/images partition=iid K=2 model=logistic"
INTERRUPTED_RUNS_SINCE_0_6 = {
    "method": f"{_SYNTHETIC} strategy=fedlocal.Method participation=0.5",
    "method_states": f"{_SYNTHETIC} strategy=text.methods.Stateful participation=0.5",
    "method_own_models": f"{_SYNTHETIC} strategy=text.methods.Personal",
    "streamed": f"{_IMAGES} dataset.stream=true strategy=vrl_sgd",
    "scaffold_niid_bench": f"{_SYNTHETIC} strategy=scaffold strategy.form=niid_bench",
    "traced": f"{_SYNTHETIC} strategy=vrl_sgd runtime.program=recorded",
}
METHODS = """import torch

import fedlocal


class Stateful(fedlocal.Method):
    def setup_server(self, server):
        server.state["sgd"] = torch.optim.SGD(server.model.parameters(), 1.0, 0.5)

    def setup_client(self, client):
        adam = torch.optim.Adam(client.model.parameters(), self.lr)
        schedule = torch.optim.lr_scheduler.MultiStepLR(adam, [1, 6], 0.5)
        client.state.update(adam=adam, schedule=schedule, rounds=[])

    def train(self, client, message):
        client.model.load_state_dict(message)
        for x, y in client.batches():
            client.state["adam"].zero_grad()
            client.loss(client.model(x), y).backward()
            client.state["adam"].step()
        client.state["schedule"].step()
        client.state["rounds"].append(client.round)
        return client.model.state_dict()

    def aggregate(self, server, replies):
        models = [reply for _, reply in replies]
        for name, tensor in server.model.named_parameters():
            tensor.grad = tensor.detach() - sum(model[name] for model in models) / len(models)
        server.state["sgd"].step()


class Personal(fedlocal.Method):
    keeps_models = True

    def broadcast(self, server, client_id):
        return None
"""
_RECORDS = (
    "dataset=own dataset._target_=text.study.load_records model=logistic partition=iid K=2"
    " model.forward=text.study.classify"
)
INTERRUPTED_RUNS_SINCE_0_7 = {
    "method_protocol": (
        f"{_SYNTHETIC} strategy=fedlocal.Method strategy.momentum=0.5 rate=cosine clip_norm=1"
        " uplink=topk uplink.error_feedback=true uplink.compressor.ratio=0.5 attack=sign_flip"
    ),
    "method_objects": f"{_SYNTHETIC} strategy=text.study.Damped inner=adam participation=0.5",
    "structured_batches": f"{_RECORDS} strategy=vrl_sgd",
}
INTERRUPTED_RUNS_SINCE_0_8 = {
    "epoch_order": f"{_SYNTHETIC} batch_order=epoch rate=linear rate.warmup_steps=3",
    "stated_scoring": f"{_SYNTHETIC} scoring.ignore_index=0 model.l2=0.1",
    "gossip_on_clients": f"{_SYNTHETIC} strategy=beer strategy.on_clients=true uplink=topk",
    "compressed_drift": f"{_SYNTHETIC} strategy=vrl_sgd uplink=topk uplink.compressor.ratio=0.25",
    "unequal_copies": f"{_SYNTHETIC} strategy=ri_sgd partition=dirichlet partition.alpha=0.1",
}
INTERRUPTED_RUNS_SINCE_0_9 = {
    "drift_both_ways": f"{_SYNTHETIC} strategy=vrl_sgd uplink=topk downlink=topk",
    "redundancy": f"{_SYNTHETIC} strategy=scaffold redundancy=0.25",
    "unequal_rounds": f"{_SYNTHETIC} strategy=post_local_sgd rate=cosine",
}
INTERRUPTED_RUNS_SINCE_0_10 = {
    "own_tests": f"{_SYNTHETIC} strategy=ditto redundancy=0.25 evaluate.clients=true",
    "damped_scaffold": f"{_SYNTHETIC} strategy=scaffold uplink=topk participation=0.5",
    "stated_drift_rate": f"{_SYNTHETIC} strategy=vrl_sgd uplink=topk strategy.drift_rate=0.3",
    "buffered": f"{_SYNTHETIC} strategy=fedbuff strategy.buffer_size=2 clock=pareto",
    "extensions": (
        f"{_SYNTHETIC} strategy=fedavg attack=sign_flip availability=markov faults=dropout"
        " checkpoint.best=train_loss"
    ),
    "prototypes": f"{_SYNTHETIC} strategy=fedproto model=mlp model.hidden=[4]",
    "engine": f"{_SYNTHETIC} strategy=scaffold participation=0.5 uplink=topk runtime=flower",
}
STUDY = """import torch
from torch.utils.data import TensorDataset

import fedlocal


def load_records():
    x = (torch.arange(160, dtype=torch.float64).square() % 37 / 16 - 1).reshape(40, 4)
    columns = x, x > -0.5, x[:, :3].argmax(1)
    parts = slice(30), slice(30, None)
    return tuple(TensorDataset(*(one[rows] for one in columns)) for rows in parts)


def classify(model, batch):
    x, mask, y = batch
    return model(x * mask), y


class Damper:
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.scales = torch.ones(2, dtype=torch.float64)


class Damped(fedlocal.Method):
    def setup_client(self, client):
        client.state["damper"] = Damper(client.optimizer())
        client.state["view"] = client.state["damper"].scales[:1]

    def train(self, client, message):
        client.model.load_state_dict(message)
        damper = client.state["damper"]
        for x, y in client.batches():
            damper.optimizer.zero_grad()
            (damper.scales[0] * client.loss(client.model(x), y)).backward()
            damper.optimizer.step()
        client.state["view"].mul_(0.75)
        return client.model.state_dict()
"""
# A sweep whose baselines 0.5 trains with SGD at the learning rate of Adam.
BASELINES = (
    "dataset=synthetic model=logistic K=4 H=3 steps=60 dtype=float64 device=cpu evaluate.every=60"
    " checkpoint.every=1 strategy=fedavg inner=adam lr=0.01 baselines=true"
).split()
INTERRUPTED_LENGTH = (
    "H=2 batch_size=4 rounds=16 dtype=float64 device=cpu evaluate.every=16 checkpoint.every=1"
)
# Results that rounding cannot change. The size of a language model shows that of its vocabulary.
EXACT_ENDS = ("tokens", "num_parameters", "data_sha256")
ANSWER = """
import fedlocal
answers = fedlocal.predict("table/finished", "files/patients.csv", client="Ost")
answers.to_csv("table/answers.csv", index=False)
"""
SIMULATE = """
import torch
from torch import nn
import fedlocal
from strategies import vrl_sgd

def simulate(rounds, folder, **options):
    x = torch.arange(48, dtype=torch.float64).sin().reshape(4, 6, 2)
    model = nn.Linear(2, 3).double()
    with torch.no_grad():
        model.weight.copy_(torch.arange(6).cos().reshape(3, 2))
        model.bias.zero_()
    clients = [(part, (torch.arange(6) + k) % 3) for k, part in enumerate(x)]
    return fedlocal.simulate(
        model, clients, vrl_sgd(0.1, 2), rounds, batch_size=2, device="cpu", resume=folder,
        **options
    )
"""
# Runs with privacy that are killed after round 6, or 2 if `early`. Checkpoints are due every 4.
PRIVATE_RUNS = {
    "client": "participation=0.5 privacy=client privacy.epsilon=8",
    "early": "privacy=client privacy.noise=2",
    "ftrl": "participation=0.17 privacy=ftrl privacy.noise=1",
    "example": "participation=0.5 partition=iid privacy=example privacy.noise=2",
}
PRIVATE_LENGTH = (
    "dataset=synthetic model=logistic K=6 H=2 batch_size=8 rounds=16 dtype=float64 device=cpu"
    " checkpoint.every=4"
)
KILL = """
import os
from fedlocal.runs.callbacks import StopAtSignal
StopAtSignal.on_round = lambda self, run: run.round == {} and os._exit(0)
"""
# The ServerApp with two nodes in one process, which keep their states in the run's folder.
SERVE = """
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.user_app.inprocess import run_in_process
from fedlocal.flower.server_app import app as server_app

def serve(overrides, folder, **options):
    config = {"overrides": overrides, "folder": folder, "nodes": f"{folder}/checkpoint/nodes"}
    run_in_process(server_app, client_app, 2, config, **options)
"""
# A run of `SERVE` that is killed when its nodes have computed round 7 and stored their states.
PRIVATE_ON_NODES = f"{PRIVATE_LENGTH} {PRIVATE_RUNS['example']} uplink=topk runtime=flower"
KILL_SERVER = """
import os
from fedlocal.runs.callbacks import MetricsFile
log = MetricsFile.on_round
MetricsFile.on_round = lambda self, run: os._exit(0) if run.round == 7 else log(self, run)
"""
SIMULATE_PRIVATE = """
import torch
from torch import nn
import fedlocal
from fedlocal.rounds.privacy import ClientPrivacy
from strategies import local_sgd

def simulate(folder, epsilon=8, **options):
    x = (torch.arange(48, dtype=torch.float64) % 7 / 4).reshape(4, 6, 2)
    model = nn.Linear(2, 3).double()
    nn.init.zeros_(model.weight), nn.init.zeros_(model.bias)
    clients = [(part, (torch.arange(6) + k) % 3) for k, part in enumerate(x)]
    return fedlocal.simulate(
        model, clients, local_sgd(0.1, 2), 16, batch_size=2, device="cpu", resume=folder,
        privacy=ClientPrivacy(epsilon=epsilon), checkpoint=fedlocal.Checkpointing(4), **options
    )
"""
# Three sites with tables of their own. Each run has its own deployment, in a folder of its name.
SITE_RUNS = {
    "finished": "strategy=fedper",
    "states": "strategy=scaffold uplink=topk uplink.error_feedback=true",
    "private": "privacy=example privacy.noise=2",
}
DEPLOY = """
from pathlib import Path
from tests.support.flower.lab import Lab

Lab(Path({!r})).run({!r})
"""
# Calls of `simulate` whose settings have other classes or defaults in other releases.
SIMULATE_MORE = """
import torch
from torch import nn
import fedlocal, strategies
from fedlocal.slots.compress import ErrorFeedback, TopK

CALLS = {
    "damped": dict(strategy=strategies.vrl_sgd(0.05, 2, uplink=ErrorFeedback(TopK(0.25)))),
    "stated_rate": dict(strategy=strategies.vrl_sgd(0.05, 2, uplink=TopK(0.25), drift_rate=0.5)),
    "personal": dict(strategy=strategies.ditto(0.05, 2), participation=0.5),
    "prototypes": dict(strategy=strategies.fedproto(0.05, 2)),
    "guarded": dict(strategy=strategies.fedavg(0.05, 2), guard=fedlocal.Guard(), l2=0.1),
    "method": dict(strategy=fedlocal.Method(lr=0.05, period=2)),
}

def build_model():
    model = nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 3)).double()
    with torch.no_grad():
        for tensor in model.parameters():
            tensor.copy_(torch.arange(tensor.numel()).reshape(tensor.shape) * 7 % 11 / 8 - 0.5)
    return model

def simulate(name, rounds, folder, **options):
    x = (torch.arange(96, dtype=torch.float64).square() % 37 / 16 - 1).reshape(4, 12, 2)
    clients = [(part, (torch.arange(12) + k) % 3) for k, part in enumerate(x)]
    return fedlocal.simulate(
        build_model(), clients, rounds=rounds, batch_size=4, device="cpu", resume=folder,
        **CALLS[name], **options
    )
"""


def store(target: Path, tree: Path) -> None:
    """Write the folders of a released state, and the ends of its uninterrupted runs.

    Args:
        target: Empty folder for them.
        tree: Source tree of the state.
    """
    with TemporaryDirectory() as place:
        here, ends = Path(place), {}
        for strategy in ("scaffold", "vrl_sgd"):
            _finish(_start(tree, here, *RUN, f"strategy={strategy}", "hydra.run.dir=whole"))
            ends[strategy] = end_of(here / "whole")
            shutil.rmtree(here / "whole")
        run = _start(tree, here, *RUN, "strategy=scaffold", "hydra.run.dir=interrupted")
        _interrupt(run, here / "interrupted")
        sweep = _start(tree, here, "-m", *RUN, "strategy=scaffold,vrl_sgd", "hydra.sweep.dir=sweep")
        _interrupt(sweep, here / "sweep/1")
        kept = "strategy=vrl_sgd", "rounds=3", "checkpoint.keep=true", "hydra.run.dir=finished"
        _finish(_start(tree, here, *RUN[:-3], *kept))
        api = tree / "fedlocal/api/run.py"
        if api.exists() and "resume:" in api.read_text():
            _finish(_python(tree, here, f"{SIMULATE}\nsimulate(3, 'python')"))
        write_files(here / "files")
        ends |= store_data_runs(tree, here)
        if (tree / "conf/dataset/csv.yaml").exists():
            store_table_runs(tree, here)
        shutil.rmtree(here / "files")
        if (tree / "conf/dataset/tokens.yaml").exists():
            ends |= store_interrupted_runs(tree, here)
        if (tree / "conf/inner").exists():
            ends |= store_baselines(tree, here)
        if (tree / "conf/privacy").exists():
            store_private_runs(tree, here)
        if (tree / "fedlocal/flower/shared").exists():
            ends |= store_deployments(tree, here)
            calls = "for name in CALLS: simulate(name, 3, f'calls/{name}')"
            _finish(_python(tree, here, SIMULATE_MORE + calls))
        (here / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")
        for picture in PICTURES:
            for path in here.rglob(picture):
                path.unlink()
        shutil.copytree(here, target, dirs_exist_ok=True)


def store_data_runs(tree: Path, here: Path) -> dict[str, dict[str, float]]:
    """Store `DATA_RUNS` of two rounds, and return the ends of such runs of four."""
    ends = {}
    for name, settings in DATA_RUNS.items():
        for rounds, folder in ((4, "whole"), (2, f"data/{name}")):
            run = (
                *f"{settings} {DATA_LENGTH}".split(),
                f"rounds={rounds}",
                f"hydra.run.dir={folder}",
            )
            _finish(_start(tree, here, *run))
        ends[name] = end_of(here / "whole")
        shutil.rmtree(here / "whole")
    return ends


def store_table_runs(tree: Path, here: Path) -> None:
    """Store a run on `TABLE` with answers of its model, and the same run interrupted."""
    finished, interrupted = (f"hydra.run.dir=table/{name}" for name in ("finished", "interrupted"))
    _finish(_start(tree, here, *TABLE, finished))
    _finish(_python(tree, here, ANSWER))
    _interrupt(_start(tree, here, *TABLE, interrupted), here / "table/interrupted")
    _finish(_start(tree, here, *MISREAD.split(), "hydra.run.dir=table/numbered"))


def store_interrupted_runs(tree: Path, here: Path) -> dict[str, dict[str, Any]]:
    """Store `INTERRUPTED_RUNS` with their data, and return the ends of uninterrupted runs."""
    write_token_files(here / "text")
    write_chats_and_model(here / "text")
    ends, runs = {}, INTERRUPTED_RUNS
    if (tree / "conf/inner").exists():
        write_files_since_0_5(here / "text")
        runs = runs | INTERRUPTED_RUNS_SINCE_0_5
    if (tree / "fedlocal/methods").exists():
        write_files_since_0_6(here / "text")
        runs = runs | INTERRUPTED_RUNS_SINCE_0_6
    if (tree / "fedlocal/methods/protocol.py").exists():
        (here / "text/study.py").write_text(STUDY)
        runs = runs | INTERRUPTED_RUNS_SINCE_0_7
    if (tree / "conf/rate/linear.yaml").exists():
        runs = runs | INTERRUPTED_RUNS_SINCE_0_8
    if (tree / "fedlocal/user_loop").exists():
        runs = runs | INTERRUPTED_RUNS_SINCE_0_9
    if (tree / "fedlocal/flower/shared").exists():
        runs = runs | INTERRUPTED_RUNS_SINCE_0_10
    for name, settings in runs.items():
        run, folder = f"{settings} {INTERRUPTED_LENGTH}".split(), f"unfinished/{name}"
        _finish(_start(tree, here, *run, "hydra.run.dir=whole"))
        ends[folder] = end_of(here / "whole", (*ENDS, *EXACT_ENDS))
        shutil.rmtree(here / "whole")
        _interrupt(_start(tree, here, *run, f"hydra.run.dir={folder}"), here / folder)
    return ends


def store_baselines(tree: Path, here: Path) -> dict[str, dict[str, Any]]:
    """Store `BASELINES`, interrupted in its second job, and return the ends of all its jobs."""
    _finish(_start(tree, here, "-m", *BASELINES, "hydra.sweep.dir=whole"))
    jobs = sorted(path.parent for path in here.glob("whole/*/summary.json"))
    ends = {f"baselines/{job.name}": end_of(job) for job in jobs}
    shutil.rmtree(here / "whole")
    sweep = _start(tree, here, "-m", *BASELINES, "hydra.sweep.dir=baselines")
    _interrupt(sweep, here / "baselines/1")
    return ends


def store_private_runs(tree: Path, here: Path) -> None:
    """Store `PRIVATE_RUNS`, `SIMULATE_PRIVATE` and `PRIVATE_ON_NODES`, all killed in their runs."""
    for name, settings in PRIVATE_RUNS.items():
        run = *f"{PRIVATE_LENGTH} {settings}".split(), f"hydra.run.dir=private/{name}"
        _finish(_start(tree, here, *run, before=KILL.format(2 if name == "early" else 6)))
    _finish(_python(tree, here, f"{KILL.format(6)}{SIMULATE_PRIVATE}simulate('private/python')"))
    _finish(
        _python(tree, here, f"{KILL_SERVER}{SERVE}serve({PRIVATE_ON_NODES!r}, 'private/nodes')")
    )


def store_deployments(tree: Path, here: Path) -> dict[str, dict[str, Any]]:
    """Store `SITE_RUNS` with their sites' folders, and return the end of the one with states.

    The server of an unfinished run is killed when the sites have computed round 4.
    """
    for name, settings in SITE_RUNS.items():
        kill = "" if name == "finished" else KILL_SERVER.replace("== 7", "== 4")
        _finish(_python(tree, here, kill + DEPLOY.format(f"deployed/{name}", settings)))
    _finish(_python(tree, here, DEPLOY.format("whole", SITE_RUNS["states"])))
    end = end_of(here / "whole/runs/first")
    shutil.rmtree(here / "whole")
    return {"deployed/states": end}


def end_of(run: Path, keys: Sequence[str] = ENDS) -> dict[str, Any]:
    """Return some values of a finished run's summary; None for those that it does not have."""
    summary = json.loads((run / "summary.json").read_text())
    return {key: summary.get(key) for key in keys}


def write_files(folder: Path) -> None:
    """Write the data of `DATA_RUNS` and `TABLE` into an empty folder."""
    folder.mkdir()
    rng = np.random.default_rng(0)
    y = np.arange(24) % 3 + 1
    x = (rng.random((24, 6, 6, 3)) * 80 + 50 * y[:, None, None, None]).astype(np.uint8)
    np.savez(folder / "pictures.npz", x_train=x, y_train=y, x_test=x[::2] // 2, y_test=y[::2])

    lines = ("I see the sea.", "Who is there?", "Nobody but me.")
    speeches = [f"{'AB'[i % 2]}:\n{lines[i % 3]} {lines[(i + i // 2) % 3]}\n" for i in range(12)]
    play = " \n".join(speeches[:6]) + "\n" + "\n".join(speeches[6:])
    (folder / "play.txt").write_text(play, encoding="utf-8")

    words = ("café", "don\u2019t", "Zürich", "हिन्दी", "street", "Paris")
    texts = (f"{words[i % 6]} {words[i * i % 5]} {words[i % 2]}" for i in range(40))
    rows = "".join(f'{1 + i % 2},"{text}"\n' for i, text in enumerate(texts))
    (folder / "texts.csv").write_text(normalize("NFD", rows), encoding="utf-8")
    known = ["cafe", "paris", "Paris", "Street", "don", "t"]
    np.savez(folder / "words.npz", words=known, vectors=rng.random((6, 2)).astype(np.float32))

    people = [(30 + 7 * i % 41, 110 + 11 * i % 37) for i in range(60)]
    patients = (
        f"{('Nord', 'Ost', 'West')[i % 3]},{age if i % 8 else ''},{'fm'[i // 2 % 2]},{pressure},"
        f"{'ill' if age + pressure > 175 else 'well'}\n"
        for i, (age, pressure) in enumerate(people)
    )
    columns = "hospital,age,sex,pressure,outcome\n"
    (folder / "patients.csv").write_text(columns + "".join(patients))

    visits = (f"{i * i % 29},{age},{i % 2}\n" for i, (age, _) in enumerate(people))
    (folder / "numbered.csv").write_text("MRN,age,outcome\n" + "".join(visits))

    for shade, name in enumerate(("Bär", "Bison")):
        place = folder / "animals" / normalize("NFD", name)
        place.mkdir(parents=True)
        for number in range(6):
            picture = (rng.random((8, 8, 3)) * 200 + 40 * shade).astype(np.uint8)
            Image.fromarray(picture).save(place / f"{number}.png")


def write_token_files(folder: Path) -> None:
    """Write tokens whose vocabulary depends on which part of a file is scanned."""
    (folder / "split").mkdir(parents=True)
    tokens = np.random.default_rng(1).integers(0, 11, 403).astype("<u2")
    # Token 12 is in a window of the test part that `test_windows` skips, and sets the vocabulary.
    # Token 20 follows the last training window and does not count. Both are beyond `max_tokens`.
    tokens[400], tokens[361] = 12, 20
    tokens.tofile(folder / "all.bin")
    tokens.tofile(folder / "split/train.bin")
    tokens[250:300].tofile(folder / "split/val.bin")
    # The alphabet includes the characters beyond `max_tokens`, which shift the others' numbers.
    text = "the sea sees the shore. " * 10 + "A QUIZ!"
    (folder / "input.txt").write_text(text, encoding="utf-8")


def write_files_since_0_5(folder: Path) -> None:
    """Write the data of `INTERRUPTED_RUNS_SINCE_0_5`."""
    from datasets import ClassLabel, Dataset

    rng, y = np.random.default_rng(3), np.arange(24) % 2
    x = (rng.random((24, 1, 6, 6)) * 100 + 90 * y[:, None, None, None]).astype(np.uint8)
    np.savez(folder / "images.npz", x_train=x, y_train=y, client_ids=np.arange(24) // 8)
    rng.integers(0, 2, 800).astype(np.uint8).tofile(folder / "bytes.bin")
    phrases = ("很好吃", "太慢了", "味道不错", "不好吃", "送得很快")
    reviews = (f"{1 + i % 2},{phrases[i % 5]} {phrases[i % 2]}\n" for i in range(40))
    (folder / "reviews.csv").write_text("".join(reviews), encoding="utf-8")
    for number, names in enumerate((["cat", "dog", "fox"], ["dog", "fox"])):
        labels = np.arange(18) % len(names)
        columns = {"x": (rng.random((18, 2)) + labels[:, None]).tolist(), "label": labels}
        shard = Dataset.from_dict(columns).cast_column("label", ClassLabel(names=names))
        shard.to_parquet(folder / f"shards/data/train-0000{number}-of-00002.parquet")


def write_files_since_0_6(folder: Path) -> None:
    """Write the methods and the images of `INTERRUPTED_RUNS_SINCE_0_6`."""
    (folder / "methods.py").write_text(METHODS)
    pixels = np.random.default_rng(6).integers(0, 256, (20, 4, 4, 3), np.uint8)
    for number, image in enumerate(pixels):
        place = folder / "images" / ("bright", "dark")[number % 2]
        place.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image >> number % 2).save(place / f"{number}.png")


def write_chats_and_model(folder: Path) -> None:
    """Write conversations of several lengths, and a tiny GPT-2 with a tokenizer of words."""
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    words = ["</s>", "###", "User", "Assistant", ":", "count", "one", "two", "three"]
    chats = (
        {"site": "ab"[i % 2], "instruction": "count", "output": " ".join((words[6:] * 6)[: i + 1])}
        for i in range(18)
    )
    (folder / "chats.jsonl").write_text("".join(f"{json.dumps(chat)}\n" for chat in chats))
    core = Tokenizer(models.WordLevel({word: at for at, word in enumerate(words)}, "</s>"))
    core.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>")
    tokenizer.save_pretrained(folder / "model")
    sizes = {"n_positions": 48, "n_embd": 8, "n_layer": 1, "n_head": 2, "initializer_range": 0.3}
    torch.manual_seed(2)
    config = GPT2Config(vocab_size=len(words), bos_token_id=0, eos_token_id=0, **sizes)
    GPT2LMHeadModel(config).save_pretrained(folder / "model")


def _start(tree: Path, folder: Path, *arguments: str, before: str = "") -> subprocess.Popen[bytes]:
    scripts = tomllib.loads((tree / "pyproject.toml").read_text())["project"]["scripts"]
    module, _, function = scripts["fedlocal"].partition(":")
    code = f"import sys; sys.argv[0] = 'fedlocal'; from {module} import {function} as run; run()"
    return _python(tree, folder, before + code, *arguments)


def _python(tree: Path, folder: Path, code: str, *arguments: str) -> subprocess.Popen[bytes]:
    environment = os.environ | {"PYTHONPATH": str(tree), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL)


def _finish(process: subprocess.Popen[bytes]) -> None:
    if code := process.wait(300):
        raise RuntimeError(f"{process.args} ended with {code}")


def _interrupt(process: subprocess.Popen[bytes], run: Path) -> None:
    """Send a command the signal of Ctrl-C when a run of it has three rounds."""
    table = run / "metrics.csv"
    while process.poll() is None:
        if table.exists() and table.read_text().count("\n") > 3:
            process.send_signal(signal.SIGINT)
            process.wait(60)
        sleep(0.01)
    if process.returncode != 130 or (run / "summary.json").exists():
        raise RuntimeError(f"{process.args} was not interrupted, it ended by itself")


if __name__ == "__main__":
    store(Path(sys.argv[1]), Path(sys.argv[2]))
