"""Three nodes, each with a disk of its own."""

from raftstorage.ops.local import LocalCluster

from tests.support.commands import ForkedProcess

NODES = (0, 1, 2)


class DiskCluster(LocalCluster):
    """A cluster whose nodes can be started without waiting for them. Only the data directories are on `disks`.

    Attributes:
        program: The module that runs a node, and its first arguments.
        options: Further arguments for the nodes that start from now on.
    """

    def __init__(self, directory, disks):
        super().__init__(len(NODES), directory)
        self.program, self.options = ["raftstorage.node"], []
        self._disks = disks

    def node_directory(self, i):
        return self._disks[i].path / "node"

    def launch(self, i):
        module, *first = self.program
        return ForkedProcess(module, [*map(str, first + self.command(i)[3:] + self.options)], self.log_path(i))

    @property
    def started(self):
        """The processes of the nodes that were started and have not been killed, by index."""
        return {i: each.popen for i, each in self._processes.items()}

    def spawn(self, nodes):
        for i in sorted(set(nodes) - set(self._processes)):
            self._spawn(i)

    def is_ready(self, i):
        return bool(self._processes[i].node_id) or self._processes[i].wait_ready(0)
