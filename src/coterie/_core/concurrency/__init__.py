"""Background tasks, threads, deadlines, and the bridge between blocking code and the event loop."""
