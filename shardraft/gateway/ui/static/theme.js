// The theme follows the system unless the viewer chooses the other one.

import { byId } from "./dom.js";

const STORAGE_KEY = "shardraft-theme";
const system = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => (system.matches ? "dark" : "light");

function storage() {
  try {
    return localStorage;
  } catch {
    return null; // The browser blocks site data, so a choice lasts only until the next reload.
  }
}

function apply(theme = storage()?.getItem(STORAGE_KEY) ?? systemTheme()) {
  document.documentElement.dataset.theme = theme;
  byId("theme").textContent = theme === "dark" ? "Light theme" : "Dark theme";
}

byId("theme").addEventListener("click", () => {
  const theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  if (theme === systemTheme()) storage()?.removeItem(STORAGE_KEY);
  else storage()?.setItem(STORAGE_KEY, theme);
  apply(theme);
});
system.addEventListener("change", () => apply());
apply();
