"""Feeds the manager's `RolloutTracker` with changes of services and tasks."""

from dray.scheduler.features.waits.core.progress import RolloutTracker


class FedTracker(RolloutTracker):
    """A tracker that keeps the objects that it was given; both of its clocks show `now_s`."""

    def __init__(self, wanted, **options):
        super().__init__(wanted, **options)
        self.tasks = {}

    def apply_changes(self, changes, now_s=0.0):
        """Observe the state after some changes; return the lines for a log."""
        services = dict(self.services)
        for change in changes:
            if change.service is not None:
                services[change.service.record.spec.name] = change.service
            if (task := change.task) is not None:
                self.tasks[task.slot, task.task_id] = task
                if change.is_deleted:
                    del self.tasks[task.slot, task.task_id]
        return self.observe(services, self._list_tasks, now_s, now_s)

    def _list_tasks(self, name):
        return [task for task in self.tasks.values() if task.slot.service == name]
