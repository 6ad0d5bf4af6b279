"""Entry points of `dray.host` under the names that installed units and OS packages start.

Units outlive the release that wrote them, so these names must not change.
"""
