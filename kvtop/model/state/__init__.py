"""What is known about a run. Every part is bounded, and none does I/O."""
