"""The panes and dialogs. Widgets read the run state and draw it; they never collect data."""
