for source in *.cpp; do
    g++ -std=c++17 -O2 -g -pthread -o "../bin/${source%.cpp}" "$PWD/$source"
done
