"""From Python 3.14, an unquoted annotation may name a class that is imported only for type checkers."""

import io
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
from persistent import Persistent
from raftstorage.client.collections import Collection, dump_csv, load_csv

from tests.unit.client.collections import invoices

if TYPE_CHECKING:
    from tests.unit.client.collections.invoices import Customer

if sys.version_info < (3, 14):
    pytest.skip("annotations are evaluated when a class is defined", allow_module_level=True)


@dataclass(eq=False)
class Order(Persistent):
    number: int
    customer: Customer | None


class Offer(Persistent):
    number: int
    customer: Customer

    def __init__(self, number: int, customer: Customer):
        self.number, self.customer = number, customer


@pytest.mark.parametrize("cls", [Order, Offer])
def test_queries_and_files_use_the_other_annotations(connection, cls):
    customers = connection.root.customers = Collection(invoices.Customer, key="email")
    orders = connection.root.orders = Collection(cls, key="number", indexes=["customer"])
    ada = customers.add(invoices.Customer("ada"))
    order = orders.add(cls(1, ada))
    assert (orders.find(customer=ada).sum("number"), orders.get(2)) == (1, None)
    with pytest.raises(TypeError, match="declared as int"):
        orders.get("1")
    with pytest.raises(AttributeError, match="did you mean"):
        orders.find(numbr=1).count()
    dump_csv(orders, file := io.StringIO())
    del order.customer
    load_csv(orders, io.StringIO(file.getvalue() + "2,ada"), references={"customer": customers}, update=True)
    assert [(each.number, each.customer) for each in orders] == [(1, ada), (2, ada)]
