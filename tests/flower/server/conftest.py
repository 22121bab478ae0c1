"""A lab whose reference runs do no more than train."""

import pytest

from tests.support.flower.lab import Lab


class ComparingLab(Lab):
    def undisturbed(self, overrides: str = "") -> dict:
        """Return the weights of the same run on the same sites, without any fault."""
        other = Lab(self.home / "undisturbed")
        other.use_only(*self.names)
        # The delivery to the sites costs a further build, and nobody reads these models.
        for config in other.configs.values():
            del config["site-folder"]
        other.run(overrides)
        return other.weights()


@pytest.fixture
def lab(tmp_path):
    return ComparingLab(tmp_path)
