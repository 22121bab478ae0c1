"""Objects of installed libraries, which have no `state_dict`, inside the objects of a state."""

from types import SimpleNamespace

import pandas as pd
import pytest
from sklearn.linear_model import LinearRegression
from sklearn.multioutput import MultiOutputRegressor
from sklearn.preprocessing import StandardScaler

import fedlocal
from fedlocal.utils.checks import MethodError
from tests.support.methods.problem import read_column, run

pytestmark = pytest.mark.extended


class Scaling(fedlocal.Method):
    def setup_server(self, server):
        frame = pd.DataFrame({"factor": [1.0, 2.0]})
        server.state["tools"] = SimpleNamespace(scaler=StandardScaler(), frame=frame)

    def aggregate(self, server, replies):
        tools = server.state["tools"]
        tools.scaler.partial_fit([[server.round * tools.frame["factor"].max()]])
        server.log(mean=float(tools.scaler.mean_[0]))
        super().aggregate(server, replies)


class Fitting(fedlocal.Method):
    def setup_server(self, server):
        server.state["tools"] = SimpleNamespace(fit=MultiOutputRegressor(LinearRegression()))

    def aggregate(self, server, replies):
        server.state["tools"].fit.fit([[0], [1]], [[0, 1], [1, server.round]])
        super().aggregate(server, replies)


def test_a_changed_object_resumes_with_its_values(tmp_path):
    run(Scaling(period=1), rounds=2, resume=tmp_path)
    assert read_column(run(Scaling(period=1), rounds=4, resume=tmp_path), "mean") == [2, 3, 4, 5]


def test_parts_that_cannot_be_stored_are_named_and_refuse_the_resume(tmp_path):
    with pytest.warns(UserWarning, match=r"\['tools'\].fit.estimator.* cannot be stored"):
        run(Fitting(period=1), rounds=2, resume=tmp_path)
    with pytest.raises(MethodError, match="cannot resume"):
        run(Fitting(period=1), rounds=3, resume=tmp_path)
