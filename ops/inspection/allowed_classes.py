"""The classes that commands load from a database whose content they do not trust."""

from raftstorage.client.collections import collection, declared, index_trees

#: The classes that a collection stores. Loading a record calls whatever it names, so this must include neither a
#: whole module, with its functions, nor a class that opens files or connections.
COLLECTION_CLASSES = tuple(
    f"{module.__name__}.{name}"
    for module in (collection, declared, index_trees)
    for name, value in vars(module).items()
    if isinstance(value, type) and value.__module__ == module.__name__
)
