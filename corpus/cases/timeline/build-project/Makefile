# Keeps the paths in the compiler's command lines neutral.
export TMPDIR = .

app: main.o parser.o cart.o price.o stock.o
	g++ -o app $^

%.o: %.cpp
	g++ -O1 -c $<
