// Refreshes the page every two seconds. Says so when the worker no longer answers: an old page looks healthy.
const [main, silent] = [document.querySelector("main"), document.querySelector("#silent")];
let seen = new Date();
setInterval(async () => {
  try {
    const answer = await fetch(location.href, { signal: AbortSignal.timeout(1900) });
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    main.replaceChildren(...page.querySelector("main").childNodes);
    document.title = page.title;
    seen = new Date();
    silent.hidden = true;
  } catch {
    silent.textContent = `The worker has not answered since ${seen.toLocaleTimeString()}. This page is from then.`;
    silent.hidden = false;
  }
}, 2000);
