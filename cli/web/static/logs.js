// Scrolls the logs to the chosen time, and converts that time from and to the reader's zone.

const [filter, logs] = ["#log-filter", "#logs"].map((id) => document.querySelector(`${id} .content`));

function watch(content, onFill) {
  if (!content) return;
  new MutationObserver(onFill).observe(content, { childList: true });
  onFill();
}

watch(logs, () => {
  const line = logs.querySelector(".first");
  const log = line?.closest(".log");
  if (log) log.scrollTop += line.getBoundingClientRect().top - log.getBoundingClientRect().top - log.clientHeight / 2;
});

watch(filter, () => {
  const input = filter.querySelector("[type=datetime-local]");
  if (!input) return;
  const at = new Date(input.dataset.at * 1000);
  if (at > 0) input.defaultValue = new Date(at - at.getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
  input.form.addEventListener("formdata", ({ formData }) => {
    const isSame = +new Date(input.value) === +new Date(input.defaultValue);
    const isNewSearch = formData.get("search") !== input.form.search.defaultValue;
    // A new search covers all lines, unless it comes with a time of its own.
    if (!input.value || (isSame && isNewSearch)) return;
    formData.set("at", isSame ? input.dataset.at : new Date(input.value) / 1000);
    if (!isSame) ["since", "until"].forEach((name) => formData.delete(name));
  });
});
