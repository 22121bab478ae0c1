"""The names of the files in the folder of a run or a sweep (`docs/reference/formats.md`).

This module imports nothing, so that every layer and the quick commands can use it.
"""

# Written when a run starts. Only runs of the command have an origin.
ORIGIN = "origin.json"
# A call of `simulate` has it inside `CHECKPOINT`, and here once its result is saved.
RECORD = "record.json"
HYDRA_RECORDS = ".hydra"
PARTITION = "partition.npz"
# Only with a user's data function.
SPLIT = "split.json"
CLIENT_TEST = "client_test.npz"
CLIENT_NAMES = "client_names.json"
PREPARATION = "preparation.json"
VOCABULARY = "vocabulary.json"
IMAGE_FORMAT = "image_format.json"
SCORING = "scoring.json"
TABLE_1 = "table1.csv"
# A template in which the user states what is publicly known about a table's columns.
PUBLIC_TEMPLATE = "public.json"

# Written during a run.
LOCK = ".running"
METRICS_CSV = "metrics.csv"
TRACKING_IDS = "tracking.json"
TENSORBOARD = "tensorboard"
# All that trackers write.
TRACKER_FILES = (TRACKING_IDS, TENSORBOARD, "wandb")
CHECKPOINT = "checkpoint"
# The error that ended an unfinished run.
ERROR = "error.txt"
# Trackers and sites may cause warnings after the summary is written, so it has no checksum.
WARNINGS = "warnings.json"

# Inside `CHECKPOINT`.
STATE = "state.pt"
# The metrics and ledger records up to that state, as journal-1.jsonl.
JOURNAL_PREFIX = "journal-"
NODE_STATES = "nodes"
# The updates of an asynchronous round on Flower, until the run has finished.
UPDATE_PREFIX = "update-"
# An empty file, which records that another version was killed before its first checkpoint.
KILLED = "killed"

# Written when a run ends. The summary is last, and marks the run as finished.
MODEL = "model.safetensors"
PERSONAL = "personal.safetensors"
ADAPTER = "adapter"
# A folder with a file for each client of a `fedlocal.Method` that keeps its model.
CLIENT_MODELS = "client_models"
LEDGER = "ledger.npz"
CLIENT_SCORES = "clients.csv"
PREDICTIONS = "predictions.npz"
COEFFICIENTS = "coefficients.csv"
CURVES = "curves.png"
CHECKSUMS = "SHA256SUMS"
SUMMARY = "summary.json"
# Files of a run whose names a user's own files may have.
RUN_FILES = (
    RECORD, SPLIT, PREPARATION, VOCABULARY, TABLE_1, PUBLIC_TEMPLATE, METRICS_CSV, MODEL,
    CLIENT_SCORES, PREDICTIONS, COEFFICIENTS, CURVES, CHECKSUMS,
)  # fmt: skip

# In a deployment: the server's list of sites, the operator's request to stop, and the description
# of the model that a site has received.
SITES = "sites.json"
STOP = ".stop"
SITE_MODEL = "site.json"
# The dated log, also in a node's folder. It grows after the run has ended, so it has no checksum.
EVENTS = "events.log"
# The dispatches and arrivals of a run with `runtime.arrivals=real`.
ARRIVALS = "arrivals.csv"
# The steps of DP-SGD that the server has requested of each site.
REQUESTED_STEPS = "requested_steps.json"

# In the folder of a sweep: Hydra's record.
SWEEP = "multirun.yaml"
# The copy of conf/ from which the jobs are composed.
STORED_CONF = "stored_conf.json"
# The values and cells of a grid sweep, and the folder of each job.
PLAN = "plan.json"
# With `tune=`: the choices of the plan, for the user's own programs.
TUNING = "tuning.json"
# Runs of earlier code that were computed again. Reports and listings do not look into it.
STALE = ".stale"
# Failed jobs, as "2 in job 1 (lr=-1): lr must be positive". A file is needed because jobs may run
# in other processes, or on other machines that share the folder.
FAILED = "failed.txt"

# In the folder of a report: the digests of the files that it has written.
REPORT_RECORD = ".report.json"


def insert_before_extension(file_name: str, suffix: str) -> str:
    """Insert a suffix such as ".best" before a file name's extension, or append it without one.

    >>> insert_before_extension(MODEL, ".best"), insert_before_extension(ADAPTER, ".best")
    ('model.best.safetensors', 'adapter.best')
    """
    stem, dot, extension = file_name.partition(".")
    return f"{stem}{suffix}{dot}{extension}"
