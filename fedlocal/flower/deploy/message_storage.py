"""Make the SuperLink store a message and the list of its objects in one transaction.

Flower inserts the message under a savepoint, which SQLite commits at once if no transaction has
begun. Only Flower's search for expired tasks begins one, and `patch_task_expiry` skips most of
these. A poll would then find a message without objects, and cancel it. This module uses
undocumented parts of Flower (docs/contributing/design/private-apis.md).
"""

from typing import Any


def patch_message_storage() -> None:
    """Make the SuperLink store a message and the list of its objects in one transaction.

    Flower inserts the message under a savepoint, which SQLite commits at once if no transaction has
    begun. Only Flower's search for expired tasks begins one, and `patch_task_expiry` skips most of
    these. A poll would then find a message without objects, and cancel it.
    """
    from flwr.server.superlink.linkstate.sql_linkstate import SqlLinkState

    store = SqlLinkState.store_message_and_object_tree

    def store_in_transaction(self: Any, *args: Any, **kwargs: Any) -> tuple[bool, list[str]]:
        with self.session() as session:
            connection = session.connection()
            if not connection.connection.dbapi_connection.in_transaction:
                connection.exec_driver_sql("BEGIN IMMEDIATE")
            return store(self, *args, **kwargs)

    SqlLinkState.store_message_and_object_tree = store_in_transaction
