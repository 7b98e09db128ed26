from tests.node.sharded_world import undeclared_write

__all__ = ["undeclared_write"]
