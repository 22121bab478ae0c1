"""Hooks that a class opts into by inheriting from their base class."""


def find_method_owner_with_mixin[Hook](
    instance: object, method_name: str, mixin: type[Hook]
) -> type[Hook] | None:
    """Return the class that implements an object's method, if that class directly inherits a mixin.

    A class lists a mixin such as `ReadsSums` among its bases to promise something about its own
    implementation of a method. A subclass that overrides the method may break that promise, so it
    must list the mixin again.

    Args:
        instance: The object to inspect.
        method_name: Name of the method.
        mixin: The mixin class.

    Returns:
        The first class in the object's method resolution order that defines the method, or None if
        `mixin` is not one of that class's direct bases.
    """
    owner = next((kind for kind in type(instance).__mro__ if method_name in vars(kind)), object)
    return owner if mixin in owner.__bases__ else None  # type: ignore[return-value]
