# Without this list, type checkers mistake each function for the module of the same name.

from .classes_per_client import classes_per_client as classes_per_client
from .dirichlet import dirichlet as dirichlet
from .dirichlet_prior import dirichlet_prior as dirichlet_prior
from .honest_only import honest_only as honest_only
from .iid import iid as iid
from .label_blocks import label_blocks as label_blocks
from .natural import natural as natural
from .niid_bench import niid_bench as niid_bench
from .partition import Partition as Partition
from .quantity import quantity as quantity
from .redundant import redundant as redundant
from .shards import shards as shards
from .similarity import similarity as similarity
