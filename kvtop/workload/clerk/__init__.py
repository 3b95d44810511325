"""The client of the store (`clerk.Clerk`), and load generators built on it."""
