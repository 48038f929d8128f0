"""A pytest plugin that makes a run useful even if it is cut short: important tests first, and failures at once."""

import pytest

# The other files follow. Within a file, the tests keep their order.
FIRST = ("test_examples", "test_incidents", "test_compile", "test_keep_progress", "test_training", "test_observe")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    def priority(item):
        position = FIRST.index(item.path.stem) if item.path.stem in FIRST else len(FIRST)
        return item.get_closest_marker("sweep") is not None, position

    items.sort(key=priority)


def pytest_configure(config):
    config.pluginmanager.register(FailurePrinter(config))


class FailurePrinter:
    """A printer of each failure's traceback, which pytest itself prints only after the last test."""

    def __init__(self, config):
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report):
        if report.failed and not hasattr(self._config, "workerinput"):
            terminal = self._config.pluginmanager.get_plugin("terminalreporter")
            terminal.write_sep("_", report.nodeid, red=True)
            terminal.write_line(report.longreprtext)
            terminal.flush()
