"use strict";
const SECONDS = 2;
const LONGEST = 15; // seconds for an answer: of thousands of workers it takes some
const READS = 30; // seconds for which a chart is read after the pointer has moved: it may be left there for hours
let chosen = null; // the address of the log that is shown
let moved = 0; // when the pointer did

async function text(address) {
  const answer = await fetch(address, {cache: "no-store", signal: AbortSignal.timeout(1000 * LONGEST)});
  if (!answer.ok) throw new Error(answer.statusText);
  return answer.text();
}

// Show what was found in the place of what is shown: focus, and how far the reader has scrolled, stay.
function show(found) {
  const focused = document.activeElement.id;
  const scrolled = [...document.querySelectorAll("main [id]")].map((it) => [it.id, it.scrollLeft, it.scrollTop]);
  document.querySelector("main").replaceWith(found.querySelector("main"));
  document.title = found.title;
  for (const [id, left, top] of scrolled) {
    if (left || top) document.getElementById(id)?.scrollTo(left, top);
  }
  if (focused) document.getElementById(focused)?.focus({preventScroll: true});
}

async function renew() {
  const away = document.getElementById("away");
  try {
    const asked = chosen;
    const found = new DOMParser().parseFromString(await text(""), "text/html");
    const place = found.getElementById("log");
    if (place && asked !== null) {
      place.textContent = await text(asked);
      place.hidden = false;
      found.querySelector(`a.log[href="${asked}"]`)?.setAttribute("aria-current", "true");
    }
    if (asked !== chosen) return; // another was chosen meanwhile, and is on its way
    show(found);
    away.hidden = true;
  } catch {
    away.hidden = false;
  }
}

function isRead() {
  const rests = document.querySelector("svg:hover") !== null && Date.now() - moved < 1000 * READS;
  return rests || !getSelection().isCollapsed;
}

async function follow() {
  if (!document.hidden && !isRead()) await renew();
  setTimeout(follow, 1000 * SECONDS);
}

document.addEventListener("pointermove", () => {
  moved = Date.now();
});
document.addEventListener("click", (event) => {
  const link = event.target.closest("a.log");
  if (link === null) return;
  event.preventDefault();
  const address = link.getAttribute("href");
  chosen = chosen === address ? null : address;
  renew();
});
setTimeout(follow, 1000 * SECONDS);
