from typing import Any

class TransactionMetaData:
    user: bytes
    description: bytes
    extension: dict[Any, Any]
    extension_bytes: bytes
    # The object layer adds these attributes.
    reads_before: bytes
    maintains_indexes: bool
    find_class: Any
    def __init__(
        self,
        user: str | bytes = "",
        description: str | bytes = "",
        extension: dict[Any, Any] | bytes | None = None,
    ) -> None: ...
    def data(self, ob: object) -> Any: ...
    def set_data(self, ob: object, ob_data: object) -> None: ...

def __getattr__(name: str) -> Any: ...
