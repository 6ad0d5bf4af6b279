"""The fixtures that this test shares with the other contract tests."""

from tests.contract.client.long_timeouts import long_timeouts  # noqa: F401
from tests.contract.sync.conftest import loader_in_thread  # noqa: F401
