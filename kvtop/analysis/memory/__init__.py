"""How a process's memory grows, which stacks touch new pages, and who ran out of memory."""
