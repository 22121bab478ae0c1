"""A faster way to write the YAML files of a job, which the fixture `cli` gives to Hydra."""

import pickle
from functools import cache
from pathlib import Path

import yaml
from omegaconf import Container, OmegaConf
from omegaconf._utils import get_omega_conf_dumper


def format_yaml(cfg: Container) -> str:
    """Return what `OmegaConf.to_yaml` returns, with a cache for each section.

    Hydra saves three files for every job, and few of their sections differ between jobs.
    """
    content = OmegaConf.to_container(cfg, enum_to_str=True)
    if not content or not isinstance(content, dict):
        return OmegaConf.to_yaml(cfg)
    if [*content] != ["hydra"]:
        return "".join(_dump_yaml(pickle.dumps({key: value})) for key, value in content.items())
    sections = (pickle.dumps({"hydra": {key: value}}) for key, value in content["hydra"].items())
    return "hydra:\n" + "".join(_dump_yaml(one).removeprefix("hydra:\n") for one in sections)


@cache
def _dump_yaml(pickled: bytes) -> str:
    options = {"default_flow_style": False, "allow_unicode": True, "sort_keys": False}
    return yaml.dump(pickle.loads(pickled), Dumper=get_omega_conf_dumper(), **options)


def save_config(cfg: Container, filename: str, output_dir: Path) -> None:
    output_dir.mkdir(parents=True, exist_ok=True)
    (output_dir / filename).write_text(format_yaml(cfg), encoding="utf-8")
