"""What a task can wait for before and while it runs."""
