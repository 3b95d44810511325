"""The building blocks of all panes: lines, tables, plots and the theme."""
