"""The classes that commands load from a database whose content they do not trust."""

#: The modules that define what a collection stores. Loading a record calls the classes that it names, so this must
#: not include a module with a class that opens files or connections.
COLLECTION_MODULES = tuple(
    f"raftstorage.client.collections.{name}" for name in ("collection", "declared", "index_trees")
)
