"""The control plane: stores desired state, elects a leader and assigns tasks to nodes."""
