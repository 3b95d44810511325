"""Java stacks, unwound from the memory of a HotSpot JVM without involving the JVM."""
