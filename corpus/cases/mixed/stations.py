from fastapi import FastAPI

STATIONS = [
    {"id": n, "name": f"Station {n}", "place": {"x": n / 7, "y": n / 9}, "levels": [n, n + 1]}
    for n in range(10000)
]

app = FastAPI()


@app.get("/map")
def whole_map():
    return {"stations": STATIONS[:2000]}


@app.get("/stations/{number}")
def show_station(number: int):
    return STATIONS[number]
