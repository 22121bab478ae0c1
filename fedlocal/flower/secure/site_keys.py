"""Load a site's pinned keys, or create throwaway keys for simulated sites."""

from collections.abc import Sequence
from pathlib import Path

from fedlocal.flower.deploy.certificates import generate_node_key_pair
from fedlocal.flower.roster import (
    MIN_MASKED_SITES,
    NODE_KEY,
    ROSTER,
    Roster,
    load_private_key,
    load_roster,
    save_roster,
)
from fedlocal.flower.secure.masks import Masker
from fedlocal.utils.files.writing import write_atomically


def load_masker(
    folder: str,
    partition_id: int,
    num_partitions: int,
    run_id: str,
    remaining_sites: Sequence[str] = (),
) -> Masker:
    """Load a site's keys, and return the `Masker` that masks its updates for secure aggregation.

    Args:
        folder: The site's folder, with its private key and the roster: the names and public keys of
            all sites, as this site has approved them.
        partition_id: The site's index in the run.
        num_partitions: The number of sites in the run.
        run_id: The run's unique id.
        remaining_sites: The names of the remaining sites if some have left the run for good; else
            empty.

    Raises:
        ValueError: The roster is missing or too short, or does not list exactly the run's sites.
    """
    if not folder or not Path(folder, ROSTER).exists():
        raise ValueError(
            "secure aggregation needs a pinned roster; `fedlocal-deploy admit` writes the roster,"
            " and each site runs `fedlocal-deploy pin`"
        )
    roster = load_roster(Path(folder, ROSTER))
    key = load_private_key(Path(folder))
    names = [*roster.keys]
    if len(names) < MIN_MASKED_SITES:
        raise ValueError(
            f"secure aggregation needs at least {MIN_MASKED_SITES} sites, and it has pinned only"
            f" {', '.join(names)}"
        )
    roster_index = names.index(roster.find_site_name(key))
    if remaining_sites and names != [*remaining_sites]:
        raise ValueError(
            f"it has pinned the sites {', '.join(names)}; the run continues once it has pinned the"
            f" roster of {', '.join(remaining_sites)}"
        )
    if not remaining_sites and (roster_index, len(names)) != (partition_id, num_partitions):
        raise ValueError(
            f"every sum must cover exactly the sites that it has pinned ({', '.join(names)}), and"
            f" the run's {num_partitions} sites differ. For a new run, pin the coordinator's"
            " current roster (and restart the node before `flwr run`); for a resumed run, pin the"
            " roster with which it began"
        )
    return Masker(roster, key, roster_index, run_id)


def write_throwaway_keys(folder: Path, num_sites: int) -> None:
    """Generate temporary secure aggregation keys for simulated sites.

    Site i gets the subfolder `folder/i`, with its private key and the list of all public keys.
    """
    pairs = {str(partition): generate_node_key_pair() for partition in range(num_sites)}
    roster = Roster({name: public.decode() for name, (_, public) in pairs.items()})
    for name, (private, _) in pairs.items():
        (folder / name).mkdir(parents=True)
        write_atomically(folder / name / NODE_KEY, private, 0o600)
        save_roster(roster, folder / name / ROSTER)
