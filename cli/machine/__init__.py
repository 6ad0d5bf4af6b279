"""Entry points under the names that installed units, OS packages and Docker's CLI plugin start.

Units outlive the release that wrote them, so these names must not change.
"""
