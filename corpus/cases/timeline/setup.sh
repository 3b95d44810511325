g++ -g -O2 -pthread -o ../bin/stress stress.cpp
python3 -m venv ../venv
../venv/bin/pip install pytest==7.4.4
