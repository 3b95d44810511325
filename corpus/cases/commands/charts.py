"""A worker that draws a chart for each job."""

import io
import os
import time

import matplotlib.pyplot as plt
import numpy as np


def draw(prices):
    figure, axes = plt.subplots()
    axes.plot(prices)
    picture = io.BytesIO()
    figure.savefig(picture, format="png")
    if os.environ.get("CURED"):
        plt.close(figure)
    return picture.getvalue()


for job in range(300):
    draw(np.random.default_rng(job).normal(size=200).cumsum())
    time.sleep(0.3)
