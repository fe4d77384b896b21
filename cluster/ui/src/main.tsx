// Signs the page in, starts the watch, and draws the view of the URL.

import "@xterm/xterm/css/xterm.css";
import "uplot/dist/uPlot.min.css";
import "./style/base.css";
import "./style/layout.css";
import "./style/parts.css";
import "./style/screens.css";
import { render } from "preact";
import { projects, projectsError, reloadProjects } from "./api/projects";
import { redeemLink, secret } from "./api/session";
import { startWatch } from "./api/watch";
import { Dialogs } from "./parts/dialog";
import { Shell } from "./parts/shell";
import { Loaded } from "./parts/states";
import { Screen } from "./screens/screen";
import { SignIn } from "./screens/signIn";

function App() {
  if (!secret.value) return <SignIn />;
  const query = { data: projects.value, error: projectsError.value, reload: reloadProjects };
  return (
    <Shell>
      <Loaded query={query}>{() => <Screen />}</Loaded>
      <Dialogs />
    </Shell>
  );
}

await redeemLink();
// A link of `blixard ui` that is pasted into an open page changes only the fragment.
addEventListener("hashchange", redeemLink);

// Nothing that one caller has read may remain for the next one.
let first = secret.value;
secret.subscribe((now) => {
  if (now && first && now !== first) location.reload();
  first ??= now;
});

startWatch();
const place = document.getElementById("app");
if (place) render(<App />, place);
