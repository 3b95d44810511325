"use strict";
// Draws an interactive flamegraph from the profile that write.py embeds in <metadata>.
// Names in the profile are untrusted, so they are only ever inserted as text nodes.
// Nothing is loaded from the network.
(() => {
  const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
  const HTML_NAMESPACE = "http://www.w3.org/1999/xhtml";

  // Sizes in pixels. static.py uses the same margin and row height.
  const MARGIN = 12;
  const ROW_HEIGHT = 18;
  const BUTTON_HEIGHT = 24;
  const BUTTON_GAP = 6;
  const MIN_BOX_WIDTH = 0.4;
  const MIN_LENGTH_OF_CUT_NAME = 5; // Four letters and an ellipsis. Fewer identify nothing.
  const MIN_SHARE_OF_TRUNK = 0.8; // The trunk is the outer frames that nearly all stacks share.
  const SHADE_OF_LEGEND = 6; // The middle shade, which libc and the standard library have.
  const HEADER_LINE_HEIGHT = 17;
  const PRINTED_WIDTH = 900; // A report scales this down to the paper, where labels get 7 points.

  const KEY_HELP = "keys: / search  ·  n N next, previous match  ·  arrows select  ·  enter zoom  ·  "
    + "esc back  ·  0 reset  ·  c copy name  ·  i icicle  ·  r reverse  ·  a all frames  ·  t theme";
  const DIFF_KEY_HELP = "  ·  w widths of before or after  ·  p shares or rates";

  // Indexed by FrameKind (model/profile/frames.py) and Category (model/profile/categories.py).
  const KIND_NAMES = ["managed", "native", "kernel", "interpreter", "unsymbolized", ""];
  const CATEGORY_NAMES = ["application", "library", "kernel", "interpreter", "unsymbolized", ""];
  const KIND_UNSYMBOLIZED = 4;
  const KIND_GROUP = 5;

  const NO_NODE = -1;

  // ---- The profile ----

  // The SVG is either a document of its own or inlined in an HTML report.
  const isStandalone = document.documentElement.localName === "svg";
  const svg = isStandalone ? document.documentElement : document.querySelector("svg.kvtop");
  const profile = JSON.parse(svg.querySelector("metadata").textContent);
  const meta = profile.meta;
  const diff = profile.diff ?? null;
  const ALL = meta.filter ? "the kept" : "all"; // What percentages refer to.
  const comparesTwoProfiles = diff !== null && !diff.isDelta;

  // The file has a second, trimmed tree if there are frames to hide.
  const completeProfile = readProfile(profile);
  const trimmedProfile = profile.trimmed ? readProfile(profile.trimmed) : null;
  if (trimmedProfile) linkStacks(profile.trimmed.nodeOfComplete);
  // The frames of the tree that is shown: groups in their given order, functions sorted by name,
  // and the root's frame last.
  let frames = [];

  // The options that can be toggled. Their names are also button IDs, and appear in the URL.
  const initialOptions = {
    icicle: profile.view.inverted,
    reverse: profile.view.callers,
    allFrames: profile.view.all_frames,
    widthBefore: diff?.widthBefore ?? false,
    rates: diff?.rates ?? false,
  };
  const OPTION_NAMES = Object.keys(initialOptions);

  // `zoomed`, `selected` and `hovered` are indexes into `nodes`.
  const state = {
    ...initialOptions, theme: "", pattern: "", zoomed: 0, selected: NO_NODE, hovered: NO_NODE,
  };
  let nodes = [];
  // By node: whether its own frame matches, and the weight of its stacks that have a matching
  // frame, with and without the hidden frames.
  const NO_SEARCH = { matches: null, weights: null, visibleWeights: null, isInvalid: false };
  let search = NO_SEARCH;

  function readProfile(columns) {
    return {
      frames: columns.frames.map(([symbol, object, kind, file, line, shade, category]) =>
        ({ symbol, object, kind, file, line, shade, category })),
      stacks: readStacks(columns),
    };
  }

  const hidesFrames = () => trimmedProfile !== null && !state.allFrames;

  // Converts the depth-first columns of model/profile/tree.py back into stacks.
  function readStacks({ depth, frame, self, before = [] }) {
    const result = [];
    const path = [];
    for (let node = 0; node < depth.length; node++) {
      path.length = depth[node];
      if (depth[node] > 0) path[depth[node] - 1] = frame[node];
      if (self[node] || before[node]) {
        result.push({
          index: node, path: path.slice(), weight: self[node], weightBefore: before[node] ?? 0,
        });
      }
    }
    return result;
  }

  // Gives each complete stack its trimmed form, and marks the trimmed stacks that have lost a leaf.
  function linkStacks(nodeOfComplete) {
    const trimmedStacks = new Map(trimmedProfile.stacks.map((stack) => [stack.index, stack]));
    for (const stack of completeProfile.stacks) {
      stack.trimmed = trimmedStacks.get(nodeOfComplete[stack.index]);
      const leaf = completeProfile.frames[stack.path.at(-1)];
      const shownLeaf = trimmedProfile.frames[stack.trimmed?.path.at(-1)];
      if (!leaf || !shownLeaf) continue;
      const isSame = leaf.object === shownLeaf.object
        && (leaf.symbol === shownLeaf.symbol || shownLeaf.kind === KIND_UNSYMBOLIZED);
      if (!isSame) stack.trimmed.hasHiddenLeaf = true;
    }
  }

  // Returns the nodes of the call tree for the current options. The root is first, and every node
  // comes after its parent. This also sets `frames`, and the `lastNode` of each shown stack.
  function buildTree() {
    const tree = [];
    function addNode(frame, parent) {
      const node = {
        id: tree.length, frame, parent, depth: parent ? parent.depth + 1 : 0,
        self: 0, total: 0, selfBefore: 0, totalBefore: 0, childByFrame: null, children: [],
        hasHiddenCallees: false,
      };
      tree.push(node);
      return node;
    }

    const shown = hidesFrames() ? trimmedProfile : completeProfile;
    frames = shown.frames;
    const root = addNode(frames.length - 1, null);
    for (const stack of shown.stacks) {
      const { path, weight, weightBefore } = stack;
      let node = root;
      node.total += weight;
      node.totalBefore += weightBefore;
      for (const frame of state.reverse ? reverseBelowGroups(path) : path) {
        node.childByFrame ??= new Map();
        let child = node.childByFrame.get(frame);
        if (!child) {
          child = addNode(frame, node);
          node.childByFrame.set(frame, child);
        }
        node = child;
        node.total += weight;
        node.totalBefore += weightBefore;
      }
      node.self += weight;
      node.selfBefore += weightBefore;
      if (stack.hasHiddenLeaf) node.hasHiddenCallees = true;
      stack.lastNode = node;
    }
    for (const node of tree) {
      if (node.childByFrame) {
        // Sorting by frame index sorts functions by name, and keeps groups in their given order.
        node.children = [...node.childByFrame.values()].sort((a, b) => a.frame - b.frame);
        node.childByFrame = null;
      }
    }
    return tree;
  }

  // Reverses a stack, but keeps the process or thread that it is grouped under at the root.
  function reverseBelowGroups(path) {
    const firstFunction = path.findIndex((frame) => frames[frame].kind !== KIND_GROUP);
    if (firstFunction < 0) return path;
    return [...path.slice(0, firstFunction), ...path.slice(firstFunction).reverse()];
  }

  function weightOfWidth(before, after) {
    if (diff?.isDelta) return before + after;
    return state.widthBefore ? before : after;
  }

  // Returns the weight that determines the width of a node's box.
  const drawnWeight = (node) => weightOfWidth(node.totalBefore, node.total);

  function pathTo(node) {
    const path = [];
    for (let ancestor = node; ancestor; ancestor = ancestor.parent) path.unshift(ancestor);
    return path;
  }

  // Returns the node that best matches a path of frames from the other tree (trimmed or complete).
  // Each frame is searched for below the previous one, and skipped if it is not there.
  function findNode(path) {
    let node = nodes[0];
    for (const { symbol, object, file } of path) {
      const isWanted = (frame) => frame.symbol === symbol && frame.object === object && frame.file === file;
      const matches = [];
      const pending = [...node.children];
      while (pending.length) {
        const candidate = pending.pop();
        if (isWanted(frames[candidate.frame])) matches.push(candidate);
        else for (const child of candidate.children) pending.push(child);
      }
      node = widestOf(matches) ?? node;
    }
    return node;
  }

  // Returns a function that tests a frame against the pattern, by the rules of `compile_pattern` in
  // widgets/dialogs.py. Throws if the pattern is invalid.
  function compilePattern(pattern) {
    const ignoresCase = !/[A-Z]/.test(pattern);
    const part = pattern.replace(/^…|…$/g, "");
    const hasPart = ({ symbol }) => (ignoresCase ? symbol.toLowerCase() : symbol).includes(part);
    if ([completeProfile.frames, frames].some((all) => all.slice(0, -1).some(hasPart))) return hasPart;
    const regex = new RegExp(pattern, ignoresCase ? "i" : "");
    return ({ symbol }) => regex.test(symbol);
  }

  // A stack counts once, whether its matching frames are shown or hidden.
  function runSearch() {
    search = NO_SEARCH;
    if (!state.pattern) return;
    let isMatch;
    try {
      isMatch = compilePattern(state.pattern);
    } catch {
      search = { ...NO_SEARCH, isInvalid: true };
      return;
    }
    const [inShown, inComplete] = [frames, completeProfile.frames].map((all) => all.map(isMatch));
    const [weights, visibleWeights] = [new Float64Array(nodes.length), new Float64Array(nodes.length)];
    for (const stack of completeProfile.stacks) {
      const shown = hidesFrames() ? stack.trimmed : stack;
      if (!shown) continue; // The weights of a delta profile can cancel out.
      const weight = weightOfWidth(stack.weightBefore, stack.weight);
      const isVisible = shown.path.some((frame) => inShown[frame]);
      if (isVisible) visibleWeights[shown.lastNode.id] += weight;
      if (isVisible || stack.path.some((frame) => inComplete[frame])) weights[shown.lastNode.id] += weight;
    }
    for (let id = nodes.length - 1; id > 0; id--) {
      weights[nodes[id].parent.id] += weights[id];
      visibleWeights[nodes[id].parent.id] += visibleWeights[id];
    }
    const matches = Uint8Array.from(nodes, (node) => node.parent !== null && inShown[node.frame]);
    search = { matches, weights, visibleWeights, isInvalid: false };
  }

  // Returns the result of the search, in the longest wording that fits.
  function matchedText(maxLength) {
    const percent = (id) => formatPercent(search.weights[id], drawnWeight(nodes[id]));
    let text = `matched ${percent(0)}`;
    if (state.zoomed || meta.filter) text += ` of ${ALL}`;
    if (state.zoomed) text += `, ${percent(state.zoomed)} of the zoom`;
    if (search.weights[0] === search.visibleWeights[0]) return text;
    const texts = [`${text}, counting hidden frames (a shows them)`, `${text}, counting hidden frames`];
    return texts.find((longer) => longer.length <= maxLength) ?? text;
  }

  // ---- Formatting ----

  const formatNumber = (value) => value.toLocaleString("en-US");
  const formatPercent = (part, total) => `${(total ? 100 * part / total : 0).toFixed(2)}%`;
  const threeDigits = (value) => (value < 100 ? value.toPrecision(3) : value.toFixed(0));
  const joinParts = (parts) => parts.filter(Boolean).join(" · ");

  // The same as `amounts` in util/formatting.py.
  const MAX_AMOUNT_PER_UNIT = 100000;
  const MIN_AMOUNT_WITHOUT_DECIMALS = 98;
  const COARSER_UNIT = new Map(Object.entries({
    ns: ["us", 1000], us: ["ms", 1000], ms: ["s", 1000],
    bytes: ["KiB", 1024], KiB: ["MiB", 1024], MiB: ["GiB", 1024],
  }));
  function formatWeights(...weights) {
    const withDigits = (value, digits) => value.toLocaleString("en-US", { maximumSignificantDigits: digits });
    let unit = meta.unit;
    const [, baseUnit, divisor] = /^(.+)\/(\d+)$/.exec(unit) ?? [];
    if (divisor) return `${weights.map((weight) => withDigits(weight / divisor, 12)).join(" → ")} ${baseUnit}`;
    const largest = Math.max(...weights.map(Math.abs));
    let scale = 1;
    while (largest >= MAX_AMOUNT_PER_UNIT * scale && COARSER_UNIT.has(unit)) {
      const [coarserUnit, step] = COARSER_UNIT.get(unit);
      unit = coarserUnit;
      scale *= step;
    }
    const text = weights.map((weight) => {
      const rounded = Math.round(weight / scale);
      return Math.abs(rounded) >= MIN_AMOUNT_WITHOUT_DECIMALS ? formatNumber(rounded) : withDigits(weight / scale, 3);
    }).join(" → ");
    return text === "1" && unit === "samples" ? "1 sample" : `${text} ${unit}`;
  }

  function formatLocation({ object, file, line }) {
    if (!file) return object;
    return line ? `${file}:${line}` : file;
  }

  // East Asian characters take two columns each, and so do the surrogate pairs of emoji.
  const WIDE_CHARACTER = /[\u1100-\u115F\u2E80-\uA4CF\uAC00-\uD7A3\uF900-\uFAFF\uFE30-\uFE6F\uFF00-\uFF60]/g;
  const columnsOf = (text) => text.length + (text.match(WIDE_CHARACTER)?.length ?? 0);

  // Returns the length of the longest start of a text that fits in `columns`.
  function lengthThatFits(text, columns) {
    let length = 0;
    for (const character of text) {
      columns -= columnsOf(character);
      if (columns < 0) break;
      length += character.length;
    }
    return length;
  }

  const truncate = (text, columns) =>
    (columnsOf(text) <= columns ? text : `${text.slice(0, lengthThatFits(text, columns - 1))}…`);

  // Shortens a function's name to `columns`. The result is empty if too little of it fits.
  function nameWithin(symbol, columns) {
    for (let length = columns; length >= 3; length--) {
      const name = shorten(symbol, length);
      if (name.endsWith("…") && length < MIN_LENGTH_OF_CUT_NAME) break;
      if (columnsOf(name) <= columns) return name;
    }
    return "";
  }

  // Breaks text into lines of at most `columns`, preferably at a separator or space.
  function wrap(text, columns) {
    const lines = [];
    while (columnsOf(text) > columns) {
      const maxLength = lengthThatFits(text, columns);
      const candidates = [text.lastIndexOf("·", maxLength), text.lastIndexOf(" ", maxLength), maxLength];
      const end = candidates.find((index) => index > maxLength / 3);
      lines.push(text.slice(0, end).trimEnd());
      text = text.slice(end).replace(/^[\s·]+/, "");
    }
    return [...lines, text];
  }

  // ---- Statistics ----
  // A port of `compare_counts` in model/profile/statistics.py, which searching and zooming need in
  // the browser. A test checks that the two agree.

  const MIN_EXPECTED_COUNT = 5;
  const MAX_RARE_COUNT = 60;
  const MAX_Z = 8; // Beyond this z-score, the p-value is below the precision of a float.

  // Returns the same p-value as `compare_counts` does for one observation per side.
  function compareCounts(before, after, binomial) {
    const total = before.amount + after.amount;
    const exposure = before.exposure + after.exposure;
    const shorter = before.exposure <= after.exposure ? before : after;
    const rate = total / exposure;
    if (!shorter.exposure) return 1;
    if (rate * shorter.exposure < MIN_EXPECTED_COUNT) {
      return exactP(Math.floor(shorter.amount), Math.floor(total), shorter.exposure / exposure);
    }
    if (binomial && rate >= 1) return 1;
    const variance = rate * (binomial ? 1 - rate : 1) * (1 / before.exposure + 1 / after.exposure);
    const change = after.amount / after.exposure - before.amount / before.exposure;
    return normalP(Math.abs(change) / Math.sqrt(variance));
  }

  function exactP(count, total, share) {
    if (total < MIN_EXPECTED_COUNT) return 1;
    let fewer = 0;
    let equal = Math.exp(total * Math.log1p(-share));
    for (let hits = 0; hits < Math.min(count, MAX_RARE_COUNT); hits += 1) {
      fewer += equal;
      equal *= ((total - hits) / (hits + 1)) * (share / (1 - share));
    }
    return Math.min(2 * (fewer + equal), 2 * Math.max(1 - fewer, equal), 1);
  }

  // Returns the two-sided p-value of a z-score, computed from a power series (DLMF 7.6.2).
  function normalP(z) {
    if (z > MAX_Z) return 0;
    let inside = 0;
    let term = z * Math.sqrt(2 / Math.PI) * Math.exp(-z * z / 2);
    for (let n = 3; term > Number.EPSILON * inside; n += 2) {
      inside += term;
      term *= z * z / n;
    }
    return Math.max(1 - inside, 0);
  }

  // ---- Differences, as in model/profile/diff.py. ----

  function computeChange(before, after) {
    const root = nodes[0];
    // Each side is normalized by its duration or by its total weight.
    const [sizeBefore, sizeAfter] = state.rates ? diff.seconds : [root.totalBefore, root.total];
    const rateBefore = sizeBefore ? before / sizeBefore : 0;
    const rateAfter = sizeAfter ? after / sizeAfter : 0;
    const scale = diff.samplesPerWeight;
    const p = compareCounts(
      { amount: before * scale, exposure: sizeBefore * scale },
      { amount: after * scale, exposure: sizeAfter * scale },
      !state.rates,
    );
    const share = (before + after) / (root.totalBefore + root.total);
    return { rateBefore, rateAfter, mayBeNoise: scale > 0 && p >= diff.alpha * share };
  }

  // Returns the CSS class for a node's change. It mirrors `color_level` in model/profile/diff.py.
  function changeClass(node) {
    const change = computeChange(node.totalBefore, node.total);
    if (change.mayBeNoise || change.rateBefore === change.rateAfter) return "same";
    const direction = change.rateAfter > change.rateBefore ? "more" : "less";
    const ratio = Math.max(change.rateBefore, change.rateAfter)
      / Math.min(change.rateBefore, change.rateAfter);
    if (ratio >= 2) return `${direction}3`;
    return ratio >= 1.25 ? `${direction}2` : `${direction}1`;
  }

  // Returns two lines: the change, and the weights that it is computed from.
  function describeChange(before, after) {
    if (diff.isDelta) {
      const net = (after > before ? "+" : "") + formatWeights(after - before);
      return [net, `${formatWeights(after)} more, ${formatWeights(before)} less`];
    }
    const change = computeChange(before, after);
    const { rateBefore, rateAfter, mayBeNoise } = change;
    const sign = (value) => (value < 0 ? "−" : "+");
    const formatRate = (rate, shareUnit = "%") =>
      (state.rates ? threeDigits(rate) + diff.rateSuffix : (100 * rate).toFixed(2) + shareUnit);
    const delta = rateAfter - rateBefore;
    const parts = [
      `${formatRate(rateBefore)} → ${formatRate(rateAfter)}`,
      sign(delta) + formatRate(Math.abs(delta), " points"),
    ];
    if (rateBefore > 0) parts.push(`×${threeDigits(rateAfter / rateBefore)}`);
    else if (rateAfter > 0) parts.push("new");
    if (diff.samplesPerWeight) parts.push(mayBeNoise ? "may be noise" : "significant");
    return [joinParts(parts), formatWeights(before, after)];
  }

  // ---- Shortening names ----
  // A port of model/profile/labels.py, which explains the rules. A test checks that the two agree.

  const OPERATOR = new RegExp(String.raw`\boperator(\(\)|\[\]|\s(new|delete)(\[\])?`
    + String.raw`|\s?(->\*?|<=>|<<=?|>>=?|[<>]=?|[^\w\s()<>\[\]{}]+))(\s(?=<))?`, "g");
  const SUFFIX = new RegExp(String.raw`((\.(cold|isra|part|constprop|lto_priv|llvm)(\.\d+)?)+|@@?[\w.]+`
    + String.raw`|\s?\[clone [^\]]*\]|\s\[[^\]]*\])+$`);
  const PREFIX = /^(__(x64|ia32|arm64)_(?=sys_)|__GI_+|__Pyx_(?=Py)|_+)/;
  const CXX_NOISE =
    /\(anonymous namespace\)::|\[abi:\w+\]|(?<=::)(__cxx11|__1|_V2|lts_\d+|\w*_v\d+_\d[\d_]*)::/g;
  const RUST_HASH = /::h[0-9a-f]{16}$/;
  const QUALIFIERS = /(\s(const|volatile|noexcept|&&?))+$/;
  const ANONYMOUS_PART = new RegExp(String.raw`^([<.:]|\{(?!\w+:\d)|(func|abi|v)?\d+(\W|$)`
    + String.raw`|(run|call|apply|(_M_)?invoke|execute|poll|py|operator\(\))$)`);
  const RUST_IMPL = /(?<![\w:])[\w:]*<impl (?:[\w:]+ for )?([^<> ]+)>/g;
  const RUST_TYPE = /^<&?(?:mut )?([\w:]+)(?: as [^<>]+)?>(?=::)/;
  const END_OF_IDENTIFIER = /[\p{L}\p{N}_~>\uE007]/u;
  const CLOSING_BRACKETS = { "<": ">", "(": ")", "{": "}", "[": "]" };
  const MIN_WIDTH_FOR_BOTH_ENDS = 14;
  const MIN_LETTERS_OF_CLASS = 5;
  const METHOD = /^([A-Z][\w$]*)((?:\.|::|#)[\w$?!=]+)$/;

  // The brackets in `operator()` or `operator<` do not enclose anything. While a name is processed,
  // they are replaced with private-use characters. Another such character marks the operator's end.
  const MASKED_CHARACTERS = "()<>[] ";
  const FIRST_MASK = 0xE000;
  const END_OF_OPERATOR = "\uE007";

  function maskOperators(name) {
    function mask(character) {
      const index = MASKED_CHARACTERS.indexOf(character);
      return index < 0 ? character : String.fromCharCode(FIRST_MASK + index);
    }
    return name.replace(OPERATOR, (operator) =>
      [...operator.trimEnd()].map(mask).join("") + END_OF_OPERATOR);
  }

  function unmaskOperators(name) {
    return name.replace(/[\uE000-\uE007]/g, (mask) =>
      MASKED_CHARACTERS[mask.charCodeAt(0) - FIRST_MASK] ?? "");
  }

  // Returns the indexes of the characters that are not inside brackets.
  function topLevelIndexes(name) {
    const indexes = [];
    let depth = 0;
    for (let index = 0; index < name.length; index++) {
      if (name[index] in CLOSING_BRACKETS) depth++;
      else if (depth === 0) indexes.push(index);
      else if (">)}]".includes(name[index])) depth--;
    }
    return indexes;
  }

  // Returns the index after the bracket that closes the one at `start`, or null.
  function endOfGroup(name, start) {
    const opening = name[start];
    let depth = 0;
    for (let index = start; index < name.length; index++) {
      if (name[index] === opening) {
        depth++;
      } else if (name[index] === CLOSING_BRACKETS[opening] && name[index - 1] !== "-") {
        depth--;
        if (depth === 0) return index + 1;
      }
    }
    return null;
  }

  function dropArgumentLists(name, brackets) {
    let kept = "";
    let index = 0;
    while (index < name.length) {
      const opensArguments = index > 0 && brackets.includes(name[index])
        && END_OF_IDENTIFIER.test(name[index - 1]);
      const end = opensArguments ? endOfGroup(name, index) : null;
      if (end === null) kept += name[index];
      index = end ?? index + 1;
    }
    return kept;
  }

  function simplify(symbol, brackets) {
    const name = maskOperators(symbol).replace(CXX_NOISE, "").replace(RUST_HASH, "").replace(SUFFIX, "");
    let bare = dropArgumentLists(name, brackets).replace(QUALIFIERS, "");
    if (bare !== name && brackets === "(<") {
      // The name of a C++ function template starts with its return type, so drop that.
      const spaces = topLevelIndexes(bare).filter((index) => bare[index] === " ");
      if (spaces.length > 0) bare = bare.slice(spaces[spaces.length - 1] + 1);
    }
    return bare.trim() || symbol;
  }

  // Returns shorter and shorter forms of a name, each without one more directory, namespace or
  // class.
  function withoutScopes(name) {
    const endsScope = (index) => /[./\\#]/.test(name[index]) || (index > 0 && name.startsWith("::", index - 1));
    const indexes = topLevelIndexes(name);
    const slashes = indexes.filter((index) => name[index] === "/");
    const endOfPath = slashes.pop() ?? 0;
    const tails = indexes
      .filter((index) => index >= endOfPath && endsScope(index))
      .filter((index) => !/^\\(x[0-9a-f]{2}|u[0-9a-f]{4})/.test(name.slice(index, index + 6)))
      .map((index) => name.slice(index + 1))
      .filter((tail) => tail && !ANONYMOUS_PART.test(unmaskOperators(tail)));
    return [...slashes.map((index) => `…${name.slice(index)}`), ...tails];
  }

  // Returns a list with the name and, for a method, a variant whose class name is truncated to fit.
  function withShorterClass(name, width) {
    const [, owner, rest] = METHOD.exec(name) ?? [];
    if (owner === undefined || ANONYMOUS_PART.test(rest.replace(/^\W+/, ""))) return [name];
    const letters = width - rest.length - 1;
    return letters < MIN_LETTERS_OF_CLASS ? [name] : [name, `${owner.slice(0, letters)}…${rest}`];
  }

  function shortenCodeUnits(symbol, width) {
    if (symbol.length <= width) return symbol;
    if (width < 2) return "";
    const bare = simplify(symbol, "(<");
    const withoutLocals = bare.replaceAll(".<locals>", "").replaceAll(" at line ", ":")
      .replace(RUST_IMPL, "$1").replace(RUST_TYPE, "$1");
    const candidates = [simplify(symbol, "("), bare, withoutLocals, ...withoutScopes(withoutLocals)]
      .flatMap((candidate) => withShorterClass(candidate, width))
      .map(unmaskOperators)
      .filter(Boolean);
    const shortest = candidates[candidates.length - 1];
    const name = candidates.find((candidate) => candidate.length <= width)
      ?? (shortest.replace(PREFIX, "") || shortest);
    if (name.length <= width) return name;
    if (width < MIN_WIDTH_FOR_BOTH_ENDS) return `${name.slice(0, width - 1)}…`;
    const headLength = Math.floor(width / 2);
    const tailLength = width - headLength - 1;
    return `${name.slice(0, headLength)}…${name.slice(-tailLength)}`;
  }

  // Cutting a string can split a surrogate pair, so lone surrogates are removed.
  const shorten = (symbol, width) => shortenCodeUnits(symbol, width).replace(/\p{Cs}/gu, "");

  // ---- Building the page ----

  function addElement(parent, tag, attributes, text) {
    const element = document.createElementNS(SVG_NAMESPACE, tag);
    for (const name in attributes) element.setAttribute(name, attributes[name]);
    if (text !== undefined) element.textContent = text;
    parent.appendChild(element);
    return element;
  }

  // Returns the width of a monospace character, which differs between systems. In a hidden page the
  // measurement is 0, so a default is used.
  function measureCharacterWidth() {
    const probe = addElement(svg, "text", {}, "0".repeat(100));
    const characterWidth = Math.ceil(probe.getComputedTextLength()) / 100;
    probe.remove();
    return characterWidth || 7.23;
  }

  if (isStandalone) {
    document.title = profile.title;
    // Without this, a phone lays the page out at desktop width and scales it down.
    const viewport = document.createElementNS(HTML_NAMESPACE, "meta");
    viewport.name = "viewport";
    viewport.content = "width=device-width";
    svg.append(viewport);
  }
  for (const element of svg.querySelectorAll(".static")) element.remove();

  const CHARACTER_WIDTH = measureCharacterWidth();
  const NOTE_CHARACTER_WIDTH = 0.92 * CHARACTER_WIDTH;

  // Elements are painted in this order, so the header covers the graph when the page scrolls.
  addElement(svg, "rect", { class: "back", width: "100%", height: "100%" });
  const graph = addElement(svg, "g", { id: "graph" });
  const footer = addElement(svg, "g", { id: "foot" });
  const header = addElement(svg, "g", { id: "head" });
  const headerBackground = addElement(header, "rect", { class: "back", x: 0, y: 0 });
  const title = addElement(header, "text", { id: "title", class: "title", x: MARGIN, y: 25 }, profile.title);
  const details = addElement(header, "text",
    { id: "details", class: "details", x: MARGIN, "aria-live": "polite" });
  const searchResult = addElement(header, "text", { id: "matched", class: "matched", "aria-live": "polite" });
  const toolbar = addElement(header, "g", { id: "tools" });
  const tooltip = addElement(svg, "g", { id: "tip", visibility: "hidden" });
  const tooltipBackground = addElement(tooltip, "rect", { rx: 5 });
  const tooltipText = addElement(tooltip, "text", {});

  const searchContainer = addElement(toolbar, "foreignObject", { x: 0, y: 0, height: BUTTON_HEIGHT });
  const searchInput = document.createElementNS(HTML_NAMESPACE, "input");
  searchInput.id = "search";
  searchInput.type = "search";
  searchInput.placeholder = "search (regex)  /";
  searchInput.setAttribute("aria-label", "search frames by regular expression");
  searchInput.spellcheck = false;
  searchContainer.appendChild(searchInput);

  const buttons = [];

  function addButton(id, label, hint, action) {
    const element = addElement(toolbar, "g",
      { id, class: "button", tabindex: 0, role: "button", "aria-label": `${label}: ${hint}` });
    const width = Math.ceil(label.length * CHARACTER_WIDTH) + 18;
    addElement(element, "title", {}, hint);
    addElement(element, "rect", { width, height: BUTTON_HEIGHT, rx: 4 });
    addElement(element, "text", { x: width / 2, y: 16, "text-anchor": "middle" }, label);
    element.addEventListener("click", action);
    element.addEventListener("keydown", (event) => {
      if (event.key === "Enter" || event.key === " ") {
        event.preventDefault();
        event.stopPropagation();
        action();
      }
    });
    buttons.push({ element, width });
  }

  const addToggle = (option, label, hint) => addButton(option, label, hint, () => toggle(option));

  addButton("reset", "reset", "clear the zoom and the search (0)", reset);
  addToggle("icicle", "icicle", "draw the root at the top (i)");
  addToggle("reverse", "reverse", "start at the leaf functions and show their callers (r)");
  if (trimmedProfile) addToggle("allFrames", "all frames", "show start-up, interpreter and wrapper frames (a)");
  if (comparesTwoProfiles) {
    addToggle("widthBefore", "width: before", "size the boxes by their weight before (w)");
    const rateLabel = diff.rateSuffix === "/s" ? "per second" : `in${diff.rateSuffix}`;
    if (diff.seconds) addToggle("rates", rateLabel, "compare rates instead of shares (p)");
  }
  addButton("theme", "light theme", "switch between light and dark (t)", switchTheme);

  const buttonsWidth = buttons.reduce((sum, button) => sum + button.width + BUTTON_GAP, 0);

  // ---- Drawing ----

  let pageWidth = 0;
  let pageHeight = 0;
  let graphTop = 0;
  let isNarrow = false; // Whether the toolbar and the search's result have lines of their own.
  let isPrinting = false;
  let boxByNodeId = new Map();
  let narrowRuns = [];

  const contentWidth = () => pageWidth - 2 * MARGIN;
  const contentColumns = () => Math.floor(contentWidth() / CHARACTER_WIDTH);

  // In a report, the graph's iframe is as tall as the graph, and the report's window scrolls.
  const reportFrame = isStandalone ? null : frameElement;
  const scroller = reportFrame ? parent : window;

  // Returns the y coordinate of the graph that is at the top edge of the window.
  const visibleTop = () =>
    -svg.getBoundingClientRect().top - (reportFrame?.getBoundingClientRect().top ?? 0);

  function draw() {
    const container = isStandalone ? document.documentElement : svg.parentElement;
    pageWidth = isPrinting ? PRINTED_WIDTH : Math.max(320, container.clientWidth || innerWidth);
    graphTop = drawHeader();
    const rows = layoutRows();
    const footerTop = graphTop + rows.length * ROW_HEIGHT + MARGIN;
    pageHeight = drawFooter(footerTop);
    const svgHeight = isStandalone ? Math.max(pageHeight, innerHeight) : pageHeight;
    svg.setAttribute("width", pageWidth);
    svg.setAttribute("height", svgHeight);
    svg.setAttribute("viewBox", `0 0 ${pageWidth} ${svgHeight}`);
    drawBoxes(rows);
    hover(NO_NODE);
    keepHeaderInView();
  }

  // Returns the y coordinate at which the graph starts.
  function drawHeader() {
    // If the title and the toolbar do not fit side by side, the toolbar goes below the title.
    isNarrow = pageWidth < Math.max(760, buttonsWidth + 400);
    const toolbarSize = drawToolbar();
    toolbar.setAttribute("transform",
      isNarrow ? `translate(${MARGIN} 38)` : `translate(${pageWidth - MARGIN - toolbarSize.width} 9)`);
    const detailsY = isNarrow ? 58 + toolbarSize.height : 50;
    details.setAttribute("y", detailsY);
    searchResult.setAttribute("x", pageWidth - MARGIN);
    const lastLineY = isNarrow ? detailsY + HEADER_LINE_HEIGHT : detailsY;
    searchResult.setAttribute("y", lastLineY);
    const widthOfTools = isNarrow || isPrinting ? 0 : toolbarSize.width + 2 * MARGIN;
    fitText(title, profile.title, contentWidth() - widthOfTools);
    headerBackground.setAttribute("width", pageWidth);
    headerBackground.setAttribute("height", lastLineY + 10);
    return lastLineY + 14;
  }

  function keepHeaderInView() {
    const y = Math.max(0, Math.min(visibleTop(), pageHeight - graphTop));
    header.setAttribute("transform", `translate(0 ${y})`);
  }

  // Sets the text of an element in a proportional font, truncated to `maxWidth` pixels.
  function fitText(element, text, maxWidth) {
    element.textContent = text;
    let length = Math.floor(text.length * maxWidth / element.getComputedTextLength());
    while (length > 0 && length < text.length && element.getComputedTextLength() > maxWidth) {
      length--;
      element.textContent = `${text.slice(0, length)}…`;
    }
  }

  // Positions the search field and the buttons, shows their state, and returns their size.
  function drawToolbar() {
    // If they do not fit in one row, as on a phone, the search field gets the first row to itself.
    const spareWidth = contentWidth() - buttonsWidth;
    const searchWidth = spareWidth < 150 ? contentWidth() : Math.min(190, spareWidth);
    searchContainer.setAttribute("width", searchWidth);
    let x = searchWidth + BUTTON_GAP;
    let y = 0;
    for (const { element, width } of buttons) {
      if (x + width > contentWidth()) {
        x = 0;
        y += BUTTON_HEIGHT + BUTTON_GAP;
      }
      element.setAttribute("transform", `translate(${x} ${y})`);
      x += width + BUTTON_GAP;
      if (OPTION_NAMES.includes(element.id)) {
        element.classList.toggle("on", state[element.id]);
        element.setAttribute("aria-pressed", state[element.id]);
      }
    }
    toolbar.querySelector("#reset").classList.toggle("off", !state.zoomed && !state.pattern);
    toolbar.querySelector("#theme text").textContent = isDark() ? "light theme" : "dark theme";
    return { width: x - BUTTON_GAP, height: y + BUTTON_HEIGHT };
  }

  // Returns rows of { node, left, right }. The zoomed node and its ancestors get the full width.
  // Adjacent siblings that are too narrow for boxes become one { run, left, right }. Without it, they
  // would look like self time of their parent.
  function layoutRows() {
    const zoomed = nodes[state.zoomed];
    const pixelsPerWeight = drawnWeight(zoomed) ? contentWidth() / drawnWeight(zoomed) : 0;
    const rows = pathTo(zoomed).map((node) => [{ node, left: 0, right: contentWidth() }]);
    for (;;) {
      let row = [];
      for (const parent of rows[rows.length - 1]) {
        let left = parent.left;
        for (const node of parent.node?.children ?? []) {
          const right = left + drawnWeight(node) * pixelsPerWeight;
          if (right - left >= MIN_BOX_WIDTH) {
            row.push({ node, left, right });
          } else if (right > left) {
            if (row.at(-1)?.run?.[0].parent !== parent.node) row.push({ run: [], left, right });
            row.at(-1).run.push(node);
            row.at(-1).right = right;
          }
          left = right;
        }
      }
      row = row.filter(({ left, right }) => right - left >= MIN_BOX_WIDTH);
      if (row.length === 0) return rows;
      rows.push(row);
    }
  }

  function drawBoxes(rows) {
    const fragment = document.createDocumentFragment();
    boxByNodeId = new Map();
    narrowRuns = [];
    rows.forEach((row, depth) => {
      const y = graphTop + (state.icicle ? depth : rows.length - 1 - depth) * ROW_HEIGHT;
      for (const { node, run, left, right } of row) {
        if (run) narrowRuns.push({ run, element: drawNarrowRun(fragment, run, MARGIN + left, y, right - left) });
        else boxByNodeId.set(node.id, drawBox(fragment, node, MARGIN + left, y, right - left));
      }
    });
    graph.replaceChildren(fragment);
    showSearchResult();
  }

  function drawBox(parent, node, x, y, fullWidth) {
    const frame = frames[node.frame];
    const classes = ["box", diff ? changeClass(node) : `k${frame.category}s${frame.shade}`];
    if (node.depth < nodes[state.zoomed].depth) classes.push("ancestor");
    if (node.id === state.selected) classes.push("selected");
    const box = addElement(parent, "g", { class: classes.join(" ") });
    box.nodeId = node.id;

    const columns = drawRectangle(box, x, y, fullWidth);
    const label = nameWithin(frame.symbol, columns);
    if (label) {
      const text = drawLabel(box, x, y, label);
      const source = frame.line ? `${frame.object}:${frame.line}` : frame.object;
      const hasRoomForSource = label === frame.symbol && columnsOf(label + source) + 2 <= columns;
      if (frame.file && hasRoomForSource) addElement(text, "tspan", { class: "source", dx: 10 }, source);
    }
    return box;
  }

  function drawNarrowRun(parent, run, x, y, fullWidth) {
    const element = addElement(parent, "g", { class: "narrow" });
    const count = `${formatNumber(run.length)} frames`;
    const labels = [`${count} too narrow to draw`, count];
    const weight = run.reduce((sum, node) => sum + drawnWeight(node), 0);
    addElement(element, "title", {}, `${labels[0]} (${formatPercent(weight, drawnWeight(nodes[0]))})`);
    const columns = drawRectangle(element, x, y, fullWidth);
    const label = labels.find((text) => text.length <= columns);
    if (label) drawLabel(element, x, y, label);
    return element;
  }

  // Returns the number of columns that the rectangle has for a label.
  function drawRectangle(parent, x, y, fullWidth) {
    const gap = fullWidth > 3 ? 0.8 : 0;
    const width = Math.max(fullWidth - gap, 0.3);
    const rectangle = addElement(parent, "rect",
      { x: x.toFixed(2), y, width: width.toFixed(2), height: ROW_HEIGHT - 1, rx: width > 6 ? 2 : 0 });
    if (!gap) rectangle.classList.add("thin"); // Towers of one or two samples must not catch the eye.
    return Math.floor((width - 6) / CHARACTER_WIDTH);
  }

  function drawLabel(parent, x, y, label) {
    return addElement(parent, "text", { x: (x + 4).toFixed(2), y: y + 12.5 }, label);
  }

  function showSearchResult() {
    const { matches, isInvalid } = search;
    for (const [id, box] of boxByNodeId) {
      box.classList.toggle("hit", matches !== null && matches[id] === 1);
      box.classList.toggle("miss", matches !== null && matches[id] === 0);
    }
    for (const { run, element } of narrowRuns) {
      const hasMatch = (node) => matches[node.id] || search.visibleWeights[node.id];
      const isBelowMatch = () => pathTo(run[0].parent).some((node) => matches[node.id]);
      element.classList.toggle("hit", matches !== null && run.some(hasMatch) && !isBelowMatch());
    }
    if (isInvalid) searchResult.textContent = "invalid regular expression";
    else if (matches) searchResult.textContent = matchedText(contentColumns() / (isNarrow ? 1 : 2));
    else searchResult.textContent = "";
    searchResult.classList.toggle("invalid", isInvalid);
    searchInput.classList.toggle("invalid", isInvalid);
  }

  // Returns [CSS class, text] pairs.
  function legendEntries() {
    if (diff) return diff.legend;
    return [...new Set(frames.map((frame) => frame.category))]
      .filter((category) => CATEGORY_NAMES[category])
      .sort()
      .map((category) => [`k${category}s${SHADE_OF_LEGEND}`, CATEGORY_NAMES[category]]);
  }

  // Draws the legend, the notes and the key help. Returns the y coordinate at which they end.
  function drawFooter(top) {
    footer.replaceChildren();
    let x = MARGIN;
    let y = top;
    for (const [cssClass, text] of legendEntries()) {
      const width = 34 + text.length * NOTE_CHARACTER_WIDTH;
      if (x > MARGIN && x + width > pageWidth) {
        x = MARGIN;
        y += 17;
      }
      addElement(footer, "rect", { class: cssClass, x, y: y + 2, width: 11, height: 11, rx: 2 });
      addElement(footer, "text", { class: "note", x: x + 16, y: y + 12 }, text);
      x += width;
    }
    y += 32;
    const maxLength = Math.max(20, Math.floor(contentWidth() / NOTE_CHARACTER_WIDTH));
    const keyHelp = comparesTwoProfiles ? KEY_HELP + DIFF_KEY_HELP : KEY_HELP;
    const notes = hidesFrames() ? [...profile.notes, profile.hiddenFramesNote] : profile.notes;
    const paragraphs = [...notes.map((note) => [note, "note"]), [keyHelp, "note keys"]];
    for (const [text, cssClass] of paragraphs) {
      for (const line of wrap(text, maxLength)) {
        addElement(footer, "text", { class: cssClass, x: MARGIN, y }, line);
        y += 15;
      }
    }
    return y;
  }

  // ---- Details and tooltip ----

  // Returns the lines that describe a node. The first one summarizes its total weight.
  function describe(node) {
    const frame = frames[node.frame];
    const source = joinParts([KIND_NAMES[frame.kind], formatLocation(frame)]);
    return [...(diff ? describeChanges(node) : describeWeights(node)), source].filter(Boolean);
  }

  // Unlike a function's own self time, that of a box includes the callees that are hidden.
  const selfLabel = (node) => (node.hasHiddenCallees ? "self and hidden callees" : "self");

  // In a reversed graph, stacks end at their outermost caller, so no box has self time.
  function describeChanges(node) {
    const total = describeChange(node.totalBefore, node.total);
    if (state.reverse) return total;
    const hasSelfWeight = node.self || node.selfBefore;
    const selfLines = hasSelfWeight ? describeChange(node.selfBefore, node.self) : ["0"];
    return [...total, ...selfLines.map((line) => `${selfLabel(node)} ${line}`)];
  }

  function describeWeights(node) {
    const rootTotal = nodes[0].total;
    const zoomed = nodes[state.zoomed];
    const total = [formatWeights(node.total), `${formatPercent(node.total, rootTotal)} of ${ALL}`];
    if (state.zoomed && node.depth > zoomed.depth) {
      const zoomedName = shorten(frames[zoomed.frame].symbol, 32);
      total.push(`${formatPercent(node.total, zoomed.total)} of ${zoomedName}`);
    }
    const self = state.reverse ? []
      : [`${selfLabel(node)} ${formatWeights(node.self)}`, `${formatPercent(node.self, rootTotal)} of ${ALL}`];
    if (node.depth > 1) self.push(`total is ${formatPercent(node.total, node.parent.total)} of its parent`);
    return [joinParts(total), joinParts(self)];
  }

  // Highlights the node under the pointer. With NO_NODE, the details line falls back to the
  // selected or zoomed node.
  function hover(id, event) {
    boxByNodeId.get(state.hovered)?.classList.remove("hover");
    state.hovered = id;
    const fallback = boxByNodeId.has(state.selected) ? state.selected : state.zoomed;
    showDetails(nodes[id === NO_NODE ? fallback : id]);
    if (id === NO_NODE || nodes[id].parent === null) {
      tooltip.setAttribute("visibility", "hidden");
    } else {
      boxByNodeId.get(id)?.classList.add("hover");
      showTooltip(nodes[id], event);
    }
  }

  function showDetails(node) {
    const isBesideResult = !isNarrow && searchResult.textContent !== "";
    const columns = contentColumns() - (isBesideResult ? searchResult.textContent.length + 2 : 0);
    if (node.parent === null) {
      details.textContent = truncate(profile.notes[0], columns); // The footer shows it in full.
      return;
    }
    const weights = ` · ${describe(node)[0]}`;
    const name = nameWithin(frames[node.frame].symbol, Math.max(8, columns - columnsOf(weights)));
    details.textContent = "";
    // The name has its own element, so that a right-to-left name does not reorder the numbers.
    addElement(details, "tspan", { class: "subject" }, name);
    // Parts are dropped whole, because a truncated number would be a wrong one.
    const parts = weights.split(" · ");
    while (columnsOf(name + parts.join(" · ")) > columns && parts.length > 1) parts.pop();
    details.append(parts.join(" · "));
  }

  const TOOLTIP_LINE_HEIGHT = 17;
  const MAX_TOOLTIP_NAME_LINES = 6;

  function showTooltip(node, event) {
    const columns = Math.max(20, Math.min(92, Math.floor((pageWidth - 40) / CHARACTER_WIDTH)));
    const lines = [];
    for (let name = frames[node.frame].symbol; name && lines.length < MAX_TOOLTIP_NAME_LINES;) {
      const length = lengthThatFits(name, columns);
      lines.push({ text: name.slice(0, length), cssClass: "name" });
      name = name.slice(length);
    }
    for (const text of describe(node).flatMap((line) => wrap(line, columns))) {
      lines.push({ text, cssClass: "" });
    }
    tooltipText.replaceChildren();
    lines.forEach(({ text, cssClass }, index) => {
      addElement(tooltipText, "tspan", { x: 10, y: 19 + index * TOOLTIP_LINE_HEIGHT, class: cssClass }, text);
    });
    const width = tooltipText.getBBox().width + 22;
    const height = lines.length * TOOLTIP_LINE_HEIGHT + 12;
    tooltipBackground.setAttribute("width", width);
    tooltipBackground.setAttribute("height", height);

    // Place it below and to the right of the pointer, unless it would leave the visible area.
    const bounds = svg.getBoundingClientRect();
    const pointerX = event.clientX - bounds.left;
    const pointerY = event.clientY - bounds.top;
    const visibleBottom = Math.min(visibleTop() + scroller.innerHeight, bounds.height);
    const fitsBelow = pointerY + 18 + height <= visibleBottom - 4;
    const x = Math.min(pointerX + 14, pageWidth - width - 6);
    const y = fitsBelow ? pointerY + 18 : pointerY - height - 10;
    tooltip.setAttribute("transform", `translate(${Math.max(4, x)} ${Math.max(4, y)})`);
    tooltip.setAttribute("visibility", "visible");
  }

  // ---- Themes ----

  const systemDark = matchMedia("(prefers-color-scheme: dark)");
  const darkRules = [...svg.querySelector("style").sheet.cssRules]
    .filter((rule) => rule.media?.mediaText.includes("dark"));

  function isDark() {
    return state.theme ? state.theme === "dark" : systemDark.matches;
  }

  // Sets the theme to "dark", "light", or "" to follow the system. Printing is always light.
  function setTheme(theme) {
    state.theme = theme;
    const mediaQuery = { dark: "screen", light: "not all" }[theme] ?? `screen and ${systemDark.media}`;
    for (const rule of darkRules) rule.media.mediaText = mediaQuery;
  }

  function switchTheme() {
    setTheme(isDark() ? "light" : "dark");
    draw();
    saveToUrl();
  }

  // ---- The URL holds the state, for links and the back button ----

  function encodeState() {
    const parameters = new URLSearchParams();
    if (state.zoomed) parameters.set("zoom", state.zoomed);
    if (state.pattern !== profile.view.search) parameters.set("search", state.pattern);
    if (OPTION_NAMES.some((option) => state[option] !== initialOptions[option])) {
      parameters.set("view", OPTION_NAMES.filter((option) => state[option]).join(",") || "plain");
    }
    if (state.theme) parameters.set("theme", state.theme);
    return parameters.toString();
  }

  function saveToUrl({ addHistoryEntry = false } = {}) {
    const hash = encodeState();
    if (!isStandalone || hash === location.hash.slice(1)) return;
    const url = hash ? `#${hash}` : location.pathname + location.search;
    try {
      if (addHistoryEntry) history.pushState(null, "", url);
      else history.replaceState(null, "", url);
    } catch {
      // Some SVG viewers do not support the history API.
    }
  }

  function restoreFromUrl() {
    const parameters = new URLSearchParams(isStandalone ? location.hash.slice(1) : "");
    const enabled = parameters.get("view")?.split(",");
    for (const option of OPTION_NAMES) {
      state[option] = enabled ? enabled.includes(option) : initialOptions[option];
    }
    if (!diff?.seconds) state.rates = false;
    if (!diff) state.widthBefore = false;
    const theme = parameters.get("theme");
    setTheme(theme === "dark" || theme === "light" ? theme : "");
    state.pattern = searchInput.value = parameters.get("search") ?? profile.view.search;
    nodes = buildTree();
    const zoomed = Number(parameters.get("zoom"));
    state.zoomed = nodes[zoomed] ? zoomed : 0;
    state.selected = state.zoomed || NO_NODE;
    runSearch();
    draw();
    if (isStandalone) scrollIntoView(nodes[state.zoomed]);
  }

  // ---- Actions ----

  function zoomTo(node) {
    state.zoomed = node.id;
    state.selected = node.parent ? node.id : NO_NODE;
    draw();
    scrollIntoView(node);
    saveToUrl({ addHistoryEntry: true });
  }

  function reset() {
    state.pattern = searchInput.value = "";
    runSearch();
    zoomTo(nodes[0]);
  }

  const OPTIONS_THAT_CHANGE_THE_TREE = ["reverse", "allFrames"];

  function toggle(option) {
    state[option] = !state[option];
    if (OPTIONS_THAT_CHANGE_THE_TREE.includes(option)) {
      const zoomedPath = pathTo(nodes[state.zoomed]).slice(1).map((node) => frames[node.frame]);
      nodes = buildTree();
      // Reversing resets the zoom, because the zoomed path has no counterpart in the new tree.
      state.zoomed = option === "reverse" ? 0 : findNode(zoomedPath).id;
      state.selected = NO_NODE;
    }
    runSearch();
    draw();
    scrollIntoView(nodes[state.zoomed]);
    saveToUrl();
  }

  function scrollIntoView(node) {
    if (!boxByNodeId.has(node.id)) return;
    const y = Number(boxByNodeId.get(node.id).firstChild.getAttribute("y"));
    const top = visibleTop();
    const isVisible = y >= top + graphTop && y + ROW_HEIGHT <= top + scroller.innerHeight;
    if (isVisible) return;
    scroller.scrollBy(0, (state.icicle ? y - graphTop : y + 4 * ROW_HEIGHT - scroller.innerHeight) - top);
  }

  function select(node) {
    if (!node) return;
    boxByNodeId.get(state.selected)?.classList.remove("selected");
    state.selected = node.id;
    boxByNodeId.get(node.id)?.classList.add("selected");
    hover(NO_NODE);
    scrollIntoView(node);
  }

  const currentNode = () => nodes[state.selected === NO_NODE ? state.zoomed : state.selected];
  const drawnChildren = (node) => node.children.filter((child) => boxByNodeId.has(child.id));
  const widestOf = (candidates) => [...candidates].sort((a, b) => drawnWeight(b) - drawnWeight(a))[0];
  const selectParent = () => select(currentNode().parent);
  const selectWidestChild = () => select(widestOf(drawnChildren(currentNode())));

  function selectSibling(step) {
    const node = currentNode();
    if (!node.parent) return;
    const siblings = drawnChildren(node.parent);
    select(siblings[siblings.indexOf(node) + step]);
  }

  // Selects the widest match first, and then steps through the matches row by row.
  function selectNextMatch(step) {
    if (!search.matches) return;
    const matches = [...boxByNodeId.keys()].filter((id) => search.matches[id]).map((id) => nodes[id]);
    const index = matches.indexOf(nodes[state.selected]);
    select(index < 0 ? widestOf(matches) : matches[(index + step + matches.length) % matches.length]);
  }

  async function copyName() {
    const id = state.hovered === NO_NODE ? state.selected : state.hovered;
    if (id === NO_NODE) return;
    const name = frames[nodes[id].frame].symbol;
    try {
      await navigator.clipboard.writeText(name);
      details.textContent = `copied: ${shorten(name, 80)}`;
    } catch {
      details.textContent = "not copied: browsers allow copying only on file: and https: pages";
    }
  }

  function setSearch(pattern) {
    state.pattern = pattern;
    runSearch();
    showSearchResult();
    drawToolbar();
    hover(NO_NODE);
    saveToUrl();
  }

  function clearSearch() {
    searchInput.value = "";
    setSearch("");
  }

  function goBack() {
    if (state.pattern) clearSearch();
    else if (state.zoomed) zoomTo(nodes[state.zoomed].parent);
  }

  // ---- Event handlers ----

  function toggleIfAvailable(option) {
    if (toolbar.querySelector(`#${option}`)) toggle(option);
  }

  const KEY_ACTIONS = {
    "/": () => searchInput.focus(),
    n: () => selectNextMatch(1),
    N: () => selectNextMatch(-1),
    0: reset,
    t: switchTheme,
    c: copyName,
    i: () => toggle("icicle"),
    r: () => toggle("reverse"),
    a: () => toggleIfAvailable("allFrames"),
    w: () => toggleIfAvailable("widthBefore"),
    p: () => toggleIfAvailable("rates"),
    ArrowUp: () => (state.icicle ? selectParent() : selectWidestChild()),
    ArrowDown: () => (state.icicle ? selectWidestChild() : selectParent()),
    ArrowLeft: () => selectSibling(-1),
    ArrowRight: () => selectSibling(1),
    Enter: () => {
      if (state.selected !== NO_NODE) zoomTo(nodes[state.selected]);
    },
    Escape: goBack,
  };

  function actionFor(event) {
    if (event.ctrlKey || event.metaKey) return event.key === "f" ? KEY_ACTIONS["/"] : undefined;
    return event.altKey ? undefined : KEY_ACTIONS[event.key];
  }

  document.addEventListener("keydown", (event) => {
    const action = actionFor(event);
    if (action) {
      event.preventDefault();
      action();
    }
  });

  searchInput.addEventListener("input", () => setSearch(searchInput.value));
  searchInput.addEventListener("keydown", (event) => {
    event.stopPropagation();
    if (event.key === "Escape") {
      clearSearch();
      searchInput.blur();
    } else if (event.key === "Enter") {
      searchInput.blur();
      selectNextMatch(1);
    }
  });

  const nodeIdAt = (event) => event.target.closest?.("g.box")?.nodeId ?? NO_NODE;
  graph.addEventListener("mousemove", (event) => hover(nodeIdAt(event), event));
  graph.addEventListener("mouseleave", () => hover(NO_NODE));
  graph.addEventListener("click", (event) => {
    const id = nodeIdAt(event);
    // The first click of a double-click has zoomed, which may have put another box under the pointer.
    if (id !== NO_NODE && event.detail < 2) zoomTo(nodes[id]);
  });

  let pendingRedraw = 0;
  addEventListener("resize", () => {
    cancelAnimationFrame(pendingRedraw);
    pendingRedraw = requestAnimationFrame(draw);
  });
  scroller.addEventListener("scroll", keepHeaderInView, { passive: true });
  addEventListener("popstate", restoreFromUrl);
  systemDark.addEventListener("change", draw);
  // A browser does not report the paper's width, and a graph in a closed section has no width at all.
  for (const type of reportFrame ? ["beforeprint", "afterprint"] : []) {
    scroller.addEventListener(type, () => {
      isPrinting = type === "beforeprint";
      draw();
    });
  }

  // A server's framework can fill the window, so go on to where the time divides.
  function scrollPastTrunk() {
    const isTrunk = (node) => drawnWeight(node) >= MIN_SHARE_OF_TRUNK * drawnWeight(nodes[0]);
    let end = nodes[0];
    for (let node = end; node; node = drawnChildren(node).find(isTrunk)) end = node;
    const [callee] = drawnChildren(end);
    if (callee) scrollIntoView(callee);
  }

  restoreFromUrl();
  // A flamegraph is read from its root, so a tall one opens at the bottom.
  if (isStandalone && !state.zoomed && !state.icicle && pageHeight > innerHeight) scrollTo(0, pageHeight);
  if (isStandalone && !state.zoomed) scrollPastTrunk();
})();
