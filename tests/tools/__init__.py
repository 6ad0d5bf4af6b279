"""Programs for developers: the test runner, the manual's generator and the demo."""
