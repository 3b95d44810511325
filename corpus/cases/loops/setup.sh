python3 -m venv ../venv
../venv/bin/pip install httpx starlette uvicorn
