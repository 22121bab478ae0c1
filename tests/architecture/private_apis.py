"""For each row of decision 0012: a check that the API is there and does what is counted on."""

import importlib
import inspect
import re
import sys
import warnings
from copy import deepcopy
from datetime import timedelta
from importlib.metadata import distribution
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import flwr
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook

from fedlocal.data.loaders.custom import capture_global_seed_calls
from fedlocal.flower.deploy.manager import EXCEPTION_PREFIX
from fedlocal.flower.deploy.proxy_server import NODE_API_PATH
from fedlocal.flower.host import flower_internals
from fedlocal.flower.host.flower_internals import SUPERLINK_NODE_ID
from fedlocal.methods.state.module_values import list_torch_hooks
from fedlocal.objective.network import model as uncompiled
from fedlocal.objective.randomness import seeding as keyed_random
from fedlocal.runtime.tracing.backends import count_flops
from fedlocal.runtime.tracing.trace import record_graph
from fedlocal.utils import torch_private
from fedlocal.vectors.global_rng import use_global_seed
from tests.support.user_loop import single_rank

FLOWER = Path(flwr.__file__).parent


def step_hooks():
    optimiser = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)
    assert not torch_private.has_step_post_hooks(optimiser)
    optimiser.register_step_post_hook(lambda *_: None)
    assert torch_private.has_step_post_hooks(optimiser)


def traced():
    held = torch.tensor([2.0])
    graph = record_graph(lambda x: [x * held], [torch.ones(1)])
    assert graph(torch.tensor([3.0]))[0] == 6
    with pytest.raises(Exception, match="_local_scalar_dense") as raised:
        record_graph(lambda x: [x if x.sum() > 0 else -x], [torch.ones(1)])
    assert torch_private.is_tracing_error(raised.value)
    with pytest.raises(Exception, match="nonzero") as raised:
        record_graph(lambda x: [x.nonzero()], [torch.ones(1)])
    assert torch_private.is_tracing_error(raised.value)
    assert not torch_private.is_tracing_error(RuntimeError("of the user"))


def normalised():
    graph = record_graph(lambda x: [x.log_softmax(0)], [torch.ones(2)])
    (node,) = graph.graph.find_nodes(op="call_function", target=torch_private.LOG_SOFTMAX)
    assert node.args[1:] == (0, False)


def dispatched():
    class Seen(torch_private.LightweightDispatchMode):
        def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
            names.append(str(operation.overloadpacket))
            return operation(*args, **(kwargs or {}))

    names = []
    with Seen():
        torch.ones(2).add_(1)
    assert "aten.add_" in names


def skipped():
    parent = torch_private.LightweightDispatchMode.__mro__[1]
    found = inspect.getattr_static(parent, "_should_skip_dynamo", None)
    # Earlier versions import nothing.
    assert isinstance(found, classmethod) or torch.__version__ < "2.15"


def schemas():
    assert torch_private.is_mutating_operation(torch.ops.aten.add_.Tensor)
    assert not torch_private.is_mutating_operation(torch.ops.aten.add.Tensor)
    assert torch_private.is_allocating_operation(torch.ops.aten.add.Tensor)
    assert not torch_private.is_allocating_operation(torch.ops.aten.select.int)


def at_work():
    assert not torch_private.is_in_func_transform()
    torch.vmap(lambda x: [x, torch_private.is_in_func_transform() or 1 / 0][0])(torch.ones(2))


def held():
    model = nn.BatchNorm1d(2)
    parameters, buffers = torch_private.get_parameter_and_buffer_dicts(model)
    assert {*parameters} == {"weight", "bias"} and "running_mean" in buffers
    parameters["weight"] = torch.full((2,), 7.0)
    assert model.weight[0] == 7


def hooks():
    step_hooks()
    plain, hooked, later = (nn.Parameter(torch.ones(1)) for _ in range(3))
    hooked.register_hook(lambda grad: grad)
    later.register_post_accumulate_grad_hook(lambda p: None)
    for _ in range(2):
        assert [torch_private.has_gradient_hook(p) for p in (plain, hooked, later)] == [0, 1, 1]
    layers = [nn.Identity() for _ in range(3)]
    layers[1].register_forward_pre_hook(lambda *_: None)
    layers[2].register_forward_hook(lambda *_: None)
    assert [torch_private.has_forward_hook(layer) for layer in layers] == [0, 1, 1]


def leave_contexts():
    settings = torch_private.list_torch_state_accessors()
    outer = [get() for get, _ in settings]
    with torch.device("meta"), torch.autograd.graph.save_on_cpu():
        for (get, put), value in zip(settings, outer, strict=True):
            inner = get()
            put(value)
            assert get() == value
            put(inner)
        assert torch.zeros(1).is_meta


def removed_hooks():
    parameter = nn.Parameter(torch.ones(1))
    parameter.register_hook(lambda grad: 2 * grad)
    parameter.register_post_accumulate_grad_hook(lambda p: p.grad.add_(5))
    for hooks in torch_private.get_gradient_hooks(parameter):
        hooks.clear()
    parameter.sum().backward()
    assert parameter.grad == 1


def viewed():
    assert str(torch_private.UNSAFE_VIEW) == "aten._unsafe_view.default"
    graph = record_graph(lambda x: [x.double()], [torch.ones(2)])
    assert torch_private.TO_COPY in {node.target for node in graph.graph.nodes}


def compiles():
    from torch._inductor import standalone_compile

    assert {"gm", "example_inputs", "dynamic_shapes"} <= {
        *inspect.signature(standalone_compile).parameters
    }


def without_memory():
    class Sevens(torch_private.TensorWithoutMemory):
        @classmethod
        def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
            if torch.Tag.inplace_view in func.tags:
                return torch_private.run_inplace_view_operation(func, args, kwargs or {})
            return func(torch.full(args[0].shape, 7), *args[1:], **kwargs or {})

    huge = Sevens.from_layout(torch.empty(1 << 40, 2, device="meta"), torch.device("cpu"))
    small = Sevens.from_layout(torch.empty(1, 2), torch.device("cpu"))
    assert not torch.overrides.has_torch_function((small,))
    assert huge.t_().shape == (2, 1 << 40) and (small + 1).tolist() == [[8, 8]]


def decomposed():
    aten, x = torch.ops.aten, torch.ones(2, 3)
    assert torch_private.run_decomposition(aten.reshape.default, (x, [6]), {}).shape == (6,)
    assert torch_private.run_decomposition(aten.amax.default, (x,), {}) is NotImplemented
    assert torch_private.is_view_operation(
        aten.slice.Tensor
    ) and not torch_private.is_view_operation(aten.t_.default)


def functional():
    names = {name for name in vars(nn.functional) if name.startswith("has_torch")}
    assert {"has_torch_function_unary", "has_torch_function_variadic"} <= names
    assert callable(keyed_random._copy_without_override_check(nn.functional.dropout))


def inside():
    model = nn.Linear(1, 1)
    compiled = torch.compile(model, backend="eager")
    assert (
        uncompiled.is_compiled(compiled)
        and getattr(compiled, uncompiled.ORIGINAL_MODULE_ATTRIBUTE) is model
    )
    assert [*compiled.state_dict()] == [*uncompiled.unwrap_compiled(compiled).state_dict()]


def attempts():
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

    with TemporaryDirectory() as logs:
        specs, files = DefaultLogsSpecs(log_dir=logs), []
        for count in "01":
            env = {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_RESTART_COUNT": count}
            specs.reify({0: env})
            files.append(Path(env["TORCHELASTIC_ERROR_FILE"]))
    assert [file.parents[1].name for file in files] == ["attempt_0", "attempt_1"]
    assert files[0].parents[2] == files[1].parents[2] != Path(logs)


def meeting():

    import torch.distributed as dist

    env = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
    module, store = sys.modules["torch.distributed.rendezvous"], dist.HashStore()
    with patch.dict("os.environ", env), patch.object(module, "TCPStore", return_value=store):
        assert next(dist.rendezvous("env://", timeout=timedelta(seconds=1))) == (store, 1, 2)


def bootstrapped():
    """Flower pins Ray's version. What the file does is in tests/flower/host/test_isolation.py."""
    ray = Path(distribution("ray").locate_file("ray"))
    head = (ray / "dashboard/modules/usage_stats/usage_stats_head.py").read_text()
    assert 'os.path.expanduser("~/ray_bootstrap_config.yaml")' in head
    # It runs in the dashboard's own process.
    assert "class UsageStatsHead(dashboard_utils.DashboardHeadModule)" in head
    assert '"dashboard.py"' in (ray / "_private/services.py").read_text()


def message(run_id=5):
    from flwr.app import Message, RecordDict

    with flower_internals.use_server_identity(run_id):
        return Message(RecordDict(), 9, "train")


def identity():
    assert message().metadata.run_id == 5
    assert message().metadata.src_node_id == SUPERLINK_NODE_ID


def named():
    one = flower_internals.set_id_from_content(message())
    assert one.metadata.message_id == one.object_id != ""


def registered():
    handlers = FLOWER / "superlink/servicer/control/control_handlers.py"
    assert "Public key already in use" in handlers.read_text()


def controlled():
    from flwr.proto import control_pb2
    from flwr.supercore.control import ControlHttpClient

    client = ControlHttpClient.from_server_address("127.0.0.1:1", True, None, [])
    assert all(
        map(callable, (client.ListNodes, client.ListRuns, client.StopRun, client.StreamLogs))
    )
    client.close()
    run, node = control_pb2.ListRunsResponse().run_dict[1], control_pb2.ListNodesResponse()
    assert run.override_config["folder"].string == run.status.sub_status == run.status.details == ""
    assert node.nodes_info.add(status="online").public_key == b""


def raised():
    assert EXCEPTION_PREFIX in (FLOWER / "superlink/runtime/run_serverapp.py").read_text()


def fleet():
    text = (FLOWER / "superlink/routers/fleet/router.py").read_text()
    assert 'prefix="/v1/fleet"' in text
    names = re.findall(r'@router\.\w+\(\s*"([^"]+)"', text)
    assert "/pull-messages" in names
    assert all(NODE_API_PATH.fullmatch(f"/v1/fleet{name}".encode()) for name in names)


def bundled():
    assert "fab_bytes = build_fab_from_disk(app)" in (FLOWER / "cli/run/run.py").read_text()


def claimed():
    """tests/flower/deploy/allow/test_deployment.py checks what the calls do."""
    from fedlocal.flower.deploy.allow import launcher
    from fedlocal.flower.deploy.allow.admission import CLIENT_TASK

    request = launcher.AcquireTaskRequest(supported_task_types=[*launcher.TaskType])
    assert CLIENT_TASK in request.supported_task_types
    assert callable(launcher.RuntimeHttpClient.AcquireTask)
    assert "install_from_fab" not in (FLOWER / "supernode/start_client_internal.py").read_text()


def downloaded():
    from flwr.supernode import start_client_internal as node

    loop = inspect.getsource(node.start_client_internal)
    for name in ("receive", "pull_object", "confirm_message_received"):
        assert f"{name}={name}," in loop
    step = inspect.getsource(node._pull_and_store_message)
    assert step.index("create_task(") < step.index("pull_objects("), (
        "Flower downloads first, so message_download.py is unnecessary"
    )


def check_crashes_are_silent():
    from flwr.supernode import start_client_internal as node

    assert "if messages or not active_tasks:" in inspect.getsource(node._push_messages)
    assert [*inspect.signature(node._insert_message).parameters][:2] == ["msg", "reply_to"]


def paced():
    from flwr.supernode import start_client_internal as node

    assert "time.sleep(3)" in inspect.getsource(node.start_client_internal)
    assert "time.sleep(0.5)" in inspect.getsource(node._push_messages)
    assert "initial_backoff" in inspect.signature(node.pull_objects).parameters


def uploaded():
    from flwr.common.constant import FLWR_PRIVATE_MAX_ARRAY_CHUNK_SIZE as CHUNK_BYTES
    from flwr.supercore import constant
    from flwr.supernode.fleet_http_client import FleetHttpClient

    from fedlocal.flower.deploy.flower_patches import UPLOAD_SECONDS

    assert "self._send(context)" in inspect.getsource(FleetHttpClient._unary_unary)
    assert 1.5 * 8 * CHUNK_BYTES / 0.5e6 < UPLOAD_SECONDS < constant.OBJECT_PUSH_SESSION_TTL_SECONDS
    assert 2 * UPLOAD_SECONDS < constant.MAX_TIMESTAMP_DIFF_SECONDS


def check_task_expiry():
    from flwr.server.superlink.linkstate.sql_linkstate import SqlCoreState, SqlLinkState

    assert SqlLinkState._cleanup_expired_task_tokens is SqlCoreState._cleanup_expired_task_tokens
    assert "self._cleanup_expired_task_tokens()" in inspect.getsource(SqlLinkState.get_run_status)


def check_message_storage():
    from flwr.supercore.corestate.sql_corestate import SqlCoreState

    assert "session.begin_nested()" in inspect.getsource(SqlCoreState.store_messages)


def held_back():
    from flwr.superlink.grid import HttpGrid

    source = inspect.getsource(HttpGrid.pull_messages)
    for call in ("PullMessages", "PullObject", "ConfirmMessageReceived"):
        assert f"self._runtime_client.{call}" in source


def retried():
    from flwr.supernode import fleet_http_connection as connection

    assert "retry_invoker = make_simple_http_retry_invoker()" in inspect.getsource(connection)
    invoker = connection.make_simple_http_retry_invoker()
    assert callable(invoker.should_giveup) and isinstance(invoker.recoverable_exceptions, tuple)


def pulled():
    from fedlocal.flower.deploy.allow import launcher

    source = inspect.getsource(launcher.pull_task_input)
    assert "client.PullMessages(" in source and "install" not in source
    assert "return message, context, run, fab" in source
    inspect.signature(launcher.push_message).bind("client", "message", "context")
    inspect.signature(launcher.push_task_output).bind("client", "context", "completed", "")


def launching():
    from hydra.core.utils import JobReturn, run_job, setup_globals

    given = {"task_function", "config", "job_dir_key", "job_subdir_key", "hydra_context"}
    assert given <= {*inspect.signature(run_job).parameters}
    assert hasattr(JobReturn(), "overrides") and not inspect.signature(setup_globals).parameters


def returned():
    from hydra.core.utils import JobReturn, JobStatus

    assert JobReturn(status=JobStatus.COMPLETED).return_value is None


def sweeping():
    from hydra._internal.core_plugins.basic_launcher import BasicLauncher

    # It calls the function that the plugin replaces.
    assert "task_function=self.task_function" in inspect.getsource(BasicLauncher.launch)


def check_callbacks():
    from hydra._internal.callbacks import Callbacks

    events = {f"on_{kind}_{end}" for kind in ("run", "multirun", "job") for end in ("start", "end")}
    assert events <= {*dir(Callbacks())}


def check_borrowed_state():
    from hydra.core.global_hydra import GlobalHydra

    from fedlocal.settings.hydra_state import initialize_hydra_temporarily

    with initialize_hydra_temporarily() as outer, initialize_hydra_temporarily() as inner:
        assert GlobalHydra.instance().config_loader() is inner is not outer


def counted():
    value = torch.ones(1)
    before = value._version
    value.relu_()
    assert value._version == before + 1


def check_shared_storages() -> None:
    value = torch.ones(2)
    assert deepcopy(value.data, torch_private.build_storage_sharing_memo([value])).is_set_to(value)


def parsed() -> None:
    from hydra.core.override_parser.overrides_parser import OverridesParser
    from hydra.core.override_parser.types import ChoiceSweep, Override

    one, several = OverridesParser.create().parse_overrides(["a=choice(1)", "b=1,2"])
    assert isinstance(one, Override)
    assert one.get_key_element() == "a"
    assert several.is_sweep_override()
    value = one.value()
    assert isinstance(value, ChoiceSweep)
    assert len(value.list) == 1


def check_ranges() -> None:
    from hydra.core.override_parser.types import RangeSweep

    assert [*RangeSweep(start=0.5, stop=1.0, step=0.25).range()] == [0.5, 0.75]
    assert RangeSweep(start=0, stop=2).range() == range(2)


def check_wandb_globals() -> None:
    import wandb
    from wandb.sdk.lib.module import set_global

    from fedlocal.tracking.wandb_sharing import GLOBAL_METHODS

    names = {"run", "config", "summary", *GLOBAL_METHODS}
    assert names == {*inspect.signature(set_global).parameters}
    assert "self._finish(" in inspect.getsource(wandb.Run.__exit__)
    assert [*inspect.signature(wandb.Run.log).parameters] == ["self", "data", "step", "commit"]


def lazy_help():
    from hydra._internal.utils import get_args_parser

    from fedlocal.cli.main import allow_lazy_help

    with allow_lazy_help():
        assert get_args_parser().parse_args(["-sc"]).shell_completion


def initializing():
    with TemporaryDirectory() as folder, patch.object(sys, "path", [folder]):
        Path(folder, "being_imported.py").write_text("during = __spec__._initializing")
        importlib.import_module("being_imported")
    module = sys.modules.pop("being_imported")
    assert module.during and not module.__spec__._initializing


def seeding():
    original = torch.manual_seed
    with use_global_seed(0), capture_global_seed_calls() as seeded:
        torch.manual_seed(0)
    assert [*seeded] == ["torch"] and torch.manual_seed is original


def check_filters():
    with warnings.catch_warnings(action="ignore"):
        assert warnings.filters[0] == ("ignore", None, Warning, None, 0)


def check_autocast_nesting():
    with torch.autocast("cpu"), torch.autocast("cpu"):
        assert torch_private.reset_autocast_nesting() == 2
        assert torch_private.reset_autocast_nesting() == 0
        torch_private.restore_autocast_nesting(2)


def check_hooked_step():
    assert torch.optim.SGD(nn.Linear(1, 1).parameters()).step.hooked


def check_weak_dictionary():
    from torch.utils.weak import WeakIdKeyDictionary

    key = torch.ones(2)
    table = WeakIdKeyDictionary({key: 1})
    assert key in table and key.clone() not in table
    del key
    assert not table


def check_hook_tables():
    layer = nn.Identity()
    layer.register_forward_hook(print)
    assert list_torch_hooks(layer) == [print]


def check_flat_weights():
    assert "_flat_weights" in vars(nn.LSTM(1, 1))


def check_flop_count():
    assert count_flops(lambda: torch.ones(2, 3) @ torch.ones(3, 4)) == 48


def check_wandb_record():
    from wandb.proto.wandb_internal_pb2 import Record

    assert "history" in Record.DESCRIPTOR.fields_by_name


def check_ddp_group():
    with single_rank():
        wrapper = nn.parallel.DistributedDataParallel(nn.Linear(1, 1))
        group = dist.new_group()
        torch_private.replace_ddp_process_group(wrapper, group)
        assert wrapper.process_group is group
        assert not torch_private.has_communication_hook(wrapper)
        wrapper.register_comm_hook(None, noop_hook)
        assert torch_private.has_communication_hook(wrapper)


def check_group_timeout():
    with single_rank():
        assert torch_private.get_process_group_timeout(dist.group.WORLD).seconds == 77


CHECKS = {
    "DistributedDataParallel._update_process_group": check_ddp_group,
    "ProcessGroup._get_backend": check_group_timeout,
    "torch.autocast_increment_nesting": check_autocast_nesting,
    "Optimizer.step.hooked": check_hooked_step,
    "torch.utils.weak.WeakIdKeyDictionary": check_weak_dictionary,
    "_hooks": check_hook_tables,
    "_flat_weight": check_flat_weights,
    "torch.utils.flop_counter.FlopCounterMode": check_flop_count,
    "wandb.proto.wandb_internal_pb2.Record": check_wandb_record,
    "warnings.filters": check_filters,
    "ModuleSpec._initializing": initializing,
    "torch.manual_seed": seeding,
    "ArgumentParser._check_help": lazy_help,
    "torch._C._functorch.maybe_current_level": at_work,
    "Tensor._version": counted,
    "UntypedStorage._cdata": check_shared_storages,
    "torch.utils._python_dispatch.TorchDispatchMode": dispatched,
    "TorchDispatchMode._should_skip_dynamo": skipped,
    "OpOverload._schema": schemas,
    "Module._parameters": held,
    "RemovableHandle.hooks_dict_ref": hooks,
    "_get_current_function_mode_stack": leave_contexts,
    "Tensor._backward_hooks": removed_hooks,
    "torch._subclasses.FakeTensorMode": traced,
    "torch.ops.aten._unsafe_view": viewed,
    "torch.ops.aten._to_copy": viewed,
    "torch.ops.aten._log_softmax": normalised,
    "torch._inductor.standalone_compile": compiles,
    "Tensor._make_wrapper_subclass": without_memory,
    "OpOverload.decompose": decomposed,
    "has_torch_function": functional,
    "OptimizedModule": inside,
    "TORCHELASTIC_ERROR_FILE": attempts,
    "torch.distributed.rendezvous": meeting,
    "ray_bootstrap_config.yaml": bootstrapped,
    "flwr.supercore.task_identity.TaskIdentity": identity,
    'Metadata.__dict__["_message_id"]': named,
    "already in use": registered,
    "flwr.supercore.control.ControlHttpClient": controlled,
    "ServerApp failed with exception: ": raised,
    "/v1/fleet/": fleet,
    "flwr.cli.build.build_fab_from_disk": bundled,
    "flwr.supercore.runtime.RuntimeHttpClient": claimed,
    "flwr-clientapp": claimed,
    "flwr.supernode.runtime.run_clientapp.pull_task_input": pulled,
    "flwr.supernode.start_client_internal._pull_and_store_message": downloaded,
    "flwr.supernode.fleet_http_connection.make_simple_http_retry_invoker": retried,
    "flwr.supernode.start_client_internal.time": paced,
    "flwr.supernode.fleet_http_client.FleetHttpClient": uploaded,
    "flwr.supercore.corestate.sql_corestate.SqlCoreState": check_task_expiry,
    "flwr.supernode.start_client_internal._push_messages": check_crashes_are_silent,
    "flwr.server.superlink.linkstate.sql_linkstate.SqlLinkState": check_message_storage,
    "flwr.superlink.grid.HttpGrid": held_back,
    "hydra.core.utils.run_job": launching,
    "hydra.core.utils.JobReturn": returned,
    "hydra._internal.core_plugins.basic_launcher.BasicLauncher": sweeping,
    "hydra.core.override_parser.overrides_parser.OverridesParser": parsed,
    "hydra.core.override_parser.types.RangeSweep": check_ranges,
    "wandb.run": check_wandb_globals,
    "hydra.core.singleton.Singleton": check_borrowed_state,
    "hydra._internal.callbacks.Callbacks": check_callbacks,
    "hydra.core.override_parser.types.Override": parsed,
}
