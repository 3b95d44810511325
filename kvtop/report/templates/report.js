"use strict";
// Keeps each flamegraph's iframe as tall as its SVG, which changes on zoom.
(() => {
  const frames = [...document.querySelectorAll("iframe")];
  for (const frame of frames) {
    const fit = () => {
      const svg = frame.contentDocument?.querySelector("svg.kvtop");
      if (!svg) return;
      const resize = () => {
        const [width, height] = ["width", "height"].map((name) => Number(svg.getAttribute(name)));
        frame.height = height + 2;
        frame.style.aspectRatio = `${width} / ${height}`; // On paper, this decides the height.
      };
      new MutationObserver(resize).observe(svg, { attributes: true, attributeFilter: ["height"] });
      resize();
    };
    if (frame.contentDocument?.readyState === "complete") fit();
    frame.addEventListener("load", fit);
  }

  function visibleHeight(frame) {
    if (frame.closest("details:not([open])")) return 0;
    const { top, bottom } = frame.getBoundingClientRect();
    return Math.max(0, Math.min(bottom, innerHeight) - Math.max(top, 0));
  }

  // Pass keys on to the flamegraph that is most in view, so that they work without a click on it.
  // The keys that scroll or open sections stay with the page.
  addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || !/^(\S|Escape)$/.test(event.key)) return;
    const [frame] = [...frames].sort((a, b) => visibleHeight(b) - visibleHeight(a));
    if (!frame || (!visibleHeight(frame) && event.key !== "/")) return;
    const copy = new KeyboardEvent("keydown", { key: event.key, cancelable: true });
    if (!frame.contentDocument.dispatchEvent(copy)) event.preventDefault();
  });

  // Expand all sections for printing.
  addEventListener("beforeprint", () => {
    for (const section of document.querySelectorAll("details")) section.open = true;
  });
})();
