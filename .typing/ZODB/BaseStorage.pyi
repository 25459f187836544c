from typing import Any

from ZODB.Connection import TransactionMetaData

class TransactionRecord(TransactionMetaData):
    tid: bytes
    status: str
    def __init__(
        self,
        tid: bytes,
        status: str,
        user: str | bytes,
        description: str | bytes,
        extension: dict[Any, Any] | bytes,
    ) -> None: ...

class DataRecord:
    oid: bytes
    tid: bytes
    data: bytes | None
    data_txn: bytes | None
    def __init__(self, oid: bytes, tid: bytes, data: bytes | None, prev: bytes | None) -> None: ...

class BaseStorage:
    def __init__(self, name: str) -> None: ...
    def tpc_begin(self, transaction: Any) -> None: ...
