"""The class of the objects in the `hosting` samples. Their records refer to this module by name."""

from persistent import Persistent


class Invoice(Persistent):
    pass
