// Submits the form of a bulk action once for each chunk. Only the user ever repeats a chunk.
"use strict";

// The next page may take a while to load, and no chunk must be sent meanwhile.
let isLeaving = false;
addEventListener("beforeunload", () => (isLeaving = true));

document.addEventListener("submit", async (event) => {
  let form = event.target;
  if (form.id !== "bulk") return;
  event.preventDefault();
  isLeaving = false;
  do {
    const button = form.querySelector("[type=submit]");
    button.disabled = true;
    button.value = "Working…";
    try {
      const response = await fetch(location.href, { method: "POST", body: new FormData(form) });
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      const next = page.getElementById("bulk");
      if (!next) throw new Error(`unexpected response, HTTP ${response.status}`);
      next.prepend(...page.querySelectorAll(".messagelist"));
      form.replaceWith(next);
      form = next;
    } catch (error) {
      console.error(error);
      form.querySelector("#interrupted").hidden = false;
      button.disabled = false;
      button.value = "Continue";
      return;
    }
  } while (form.dataset.state === "working" && !isLeaving);
});
