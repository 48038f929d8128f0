"use strict";
const REFRESH_SECONDS = 2;
const TIMEOUT_SECONDS = 15; // Request timeout; a page with thousands of workers takes several seconds.
const HOVER_SECONDS = 30; // Hovering pauses refreshes only this long, because the pointer may rest for hours.
let chosen = null; // The URL of the selected log.
let hasEnded = false;
let moved = 0; // When the pointer last moved.

async function text(address) {
  const response = await fetch(address, {cache: "no-store", signal: AbortSignal.timeout(1000 * TIMEOUT_SECONDS)});
  if (!response.ok) throw new Error(response.statusText);
  return response.text();
}

// Replace the page content, keeping the focus and scroll positions.
function show(page) {
  const focused = document.activeElement.id;
  const scrolled = [...document.querySelectorAll("main [id]")].map((element) => [element.id, element.scrollLeft, element.scrollTop]);
  document.querySelector("main").replaceWith(page.querySelector("main"));
  document.title = page.title;
  for (const [id, left, top] of scrolled) {
    if (left || top) document.getElementById(id)?.scrollTo(left, top);
  }
  if (focused) document.getElementById(focused)?.focus({preventScroll: true});
}

const parsed = (html) => new DOMParser().parseFromString(html, "text/html");

async function refresh(isPaused = false) {
  const away = document.getElementById("away");
  try {
    const last = await text("ended"); // It is empty while the training runs.
    if (last) {
      show(parsed(last));
      hasEnded = away.hidden = document.getElementById("paused").hidden = true;
      return;
    }
    away.hidden = true;
    if (isPaused) return;
    const requested = chosen;
    const page = parsed(await text(""));
    const logView = page.getElementById("log");
    if (logView && requested !== null) {
      logView.textContent = (await text(requested)) || "This log is still empty.";
      logView.hidden = false;
      page.querySelector(`a.log[href="${requested}"]`)?.setAttribute("aria-current", "true");
    }
    if (requested !== chosen) return; // Another log was selected meanwhile and is being fetched.
    show(page);
  } catch {
    away.hidden = false;
  }
}

function isBeingRead() {
  const hovering = document.querySelector("svg:hover") !== null && Date.now() - moved < 1000 * HOVER_SECONDS;
  return hovering || !getSelection().isCollapsed;
}

async function follow() {
  document.getElementById("paused").hidden = getSelection().isCollapsed;
  await refresh(document.hidden || isBeingRead());
  if (!hasEnded) setTimeout(follow, 1000 * REFRESH_SECONDS);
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
  refresh();
});
setTimeout(follow, 1000 * REFRESH_SECONDS);
