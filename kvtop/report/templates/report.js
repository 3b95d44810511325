"use strict";
// Keeps each flamegraph's iframe as tall as its SVG, which changes on zoom.
(() => {
  for (const frame of document.querySelectorAll("iframe")) {
    const fit = () => {
      const svg = frame.contentDocument?.querySelector("svg.kvtop");
      if (!svg) return;
      const resize = () => { frame.height = Number(svg.getAttribute("height")) + 2; };
      new MutationObserver(resize).observe(svg, { attributes: true, attributeFilter: ["height"] });
      resize();
    };
    if (frame.contentDocument?.readyState === "complete") fit();
    frame.addEventListener("load", fit);
  }
  // Expand all sections for printing.
  addEventListener("beforeprint", () => {
    for (const section of document.querySelectorAll("details")) section.open = true;
  });
})();
