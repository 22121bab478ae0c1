"""Find a model's layers that have LoRA adapters from peft: W + scale B A."""

from collections import Counter
from typing import Any, NamedTuple

from torch import Tensor, nn


class Adapter(NamedTuple):
    """The parameter names and scale of one layer's LoRA adapter, W + scale B A.

    Attributes:
        layer: Name of the layer's module.
        a: Name of A [r, inputs].
        b: Name of B [outputs, r].
        base: Name of W.
        scale: Factor of B A, usually alpha / r.
        transposed: Whether W is kept as [inputs, outputs], as in GPT-2.
        merged: Whether the server merges the adapters into W, as in FLoRA. W is then part of the
            federated parameters, but local steps do not change it.
    """

    layer: str
    a: str
    b: str
    base: str
    scale: float
    transposed: bool
    merged: bool = False

    def change(self, a: Tensor, b: Tensor) -> Tensor:
        """Return the update scale * B A in the shape of W, for factors of any rank."""
        return self.scale * (a.T @ b.T if self.transposed else b @ a)


def find_adapters(model: nn.Module) -> tuple[Adapter, ...]:
    """Describe each peft LoRA adapter with a trainable factor; raise ValueError without one."""
    adapters = [
        _inspect_lora_layer(name, module)
        for name, module in model.named_modules()
        if isinstance(getattr(module, "lora_A", None), nn.ModuleDict)
        and any(p.requires_grad for key, p in module.named_parameters() if key.startswith("lora_"))
    ]
    if not adapters:
        raise ValueError(
            "this method combines low-rank adapters, and the model trains none; use model=causal_lm"
            " model.lora.r=8, a model of peft.get_peft_model with a LoraConfig, or strategy=fedavg"
        )
    return tuple(adapters)


def find_tied_parameter_names(model: nn.Module) -> set[str]:
    """Return all names of the model's tied parameters, which several modules share."""
    parameters = [p for module in model.modules() for p in module.parameters(recurse=False)]
    holders = Counter(map(id, parameters))
    return {n for n, p in model.named_parameters(remove_duplicate=False) if holders[id(p)] > 1}


def _inspect_lora_layer(layer_name: str, module: Any) -> Adapter:
    """Return the adapter of a peft layer; raise ValueError unless it is one plain product B A."""
    if reason := _explain_unsupported_lora(module):
        raise ValueError(
            f"this method combines one product B A for each linear layer, and {layer_name}"
            f" {reason}; use plain LoRA on linear layers, or strategy=fedavg"
        )
    (key,) = module.lora_A
    parts = f"lora_A.{key}", f"lora_B.{key}", "base_layer"
    a, b, base = (f"{layer_name}.{part}.weight".removeprefix(".") for part in parts)
    return Adapter(layer_name, a, b, base, float(module.scaling[key]), bool(module.fan_in_fan_out))


def _explain_unsupported_lora(module: Any) -> str:
    """Return why a peft LoRA layer is unsupported, for an error message; "" if it is supported."""
    if len(module.lora_A) > 1:
        return "has several adapters"
    factors = [*module.lora_A.values(), *module.lora_B.values()]
    if not factors or not all(isinstance(each, nn.Linear) for each in factors):
        return "is of another kind"
    if getattr(module, "lora_variant", None) or any(each.bias is not None for each in factors):
        return "has a variant, such as DoRA or a bias"
    return ""
