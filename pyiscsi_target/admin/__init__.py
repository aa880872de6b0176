"""The control plane: the control socket, its request handlers, actions, status and metrics."""
