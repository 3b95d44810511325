# The nodes run from where kvtop is installed, and their source paths end up in the recordings.
python3 -m venv ../venv
../venv/bin/pip install "$CHECKOUT"
