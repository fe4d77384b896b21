// The files in a running VM.

import { type Action, done } from "../../actions/action";
import { refusal } from "../../api/failure";
import { BYTES_MAX, download, type Entry, listFolder, shown, tooLarge, upload } from "../../api/guestFiles";
import { useQuery } from "../../api/query";
import type { VmView } from "../../api/schema";
import { bytes, command } from "../../lib/format";
import { href, parameter } from "../../lib/router";
import { Note, Time } from "../../parts/basics";
import { Actions, open } from "../../parts/dialog";
import { Empty, Loaded } from "../../parts/states";
import { Table } from "../../parts/table";

function downloadAction(vm: VmView, folder: string, entry: Entry): Action {
  const [path, isFolder] = [`${folder}/${entry.name}`, entry.kind === "d"];
  return {
    label: "Download",
    title: `Download ${shown(path)}`,
    right: ["vm:exec", vm.project, vm.id],
    about: isFolder ? "A folder becomes a tar file." : undefined,
    command: () => command(vm.project, "cp", "-L", `${vm.name}:${shown(path)}`, "."),
    async submit() {
      if (entry.bytes > BYTES_MAX) throw tooLarge();
      // With this type, a browser never shows the file as a page of the console's origin.
      const blob = new Blob([await download(vm, path, isFolder)], { type: "application/octet-stream" });
      const link = document.createElement("a");
      link.href = URL.createObjectURL(blob);
      link.download = shown(entry.name) + (isFolder ? ".tar" : "");
      link.click();
      setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
      return undefined;
    },
  };
}

async function uploadAction(vm: VmView, folder: string, file: File): Promise<Action> {
  const path = `${shown(folder)}/${file.name}`;
  const now = await listFolder(vm, `${folder}/`).catch(() => undefined);
  const old = now?.entries.find((entry) => shown(entry.name) === file.name);
  return {
    label: "Upload",
    title: `Upload ${file.name}`,
    right: ["vm:exec", vm.project, vm.id],
    about: `${bytes(file.size)} to ${path}. ${old ? "Its owner and mode stay." : "The file will belong to root."}`,
    loses: () => old && `The present content of ${path} will be replaced.`,
    command: () => command(vm.project, "cp", `./${file.name}`, `${vm.name}:${path}`),
    async submit() {
      if (!old && (!now || now.hasMore))
        throw refusal("the console cannot tell whether this file exists", "Use blixard cp.");
      if (old && old.kind !== "f")
        throw refusal(`${path} exists, and is not a file`, "Rename the file first.");
      return done(upload(vm, folder, file, old?.access));
    },
  };
}

function Folder({ vm }: { vm: VmView }) {
  const parts = parameter("path").split("/").filter(Boolean);
  const folder = parts.map((part) => `/${part}`).join("");
  const query = useQuery(`files ${vm.start} ${folder}`, () => listFolder(vm, `${folder}/`));
  const url = (path: string[]) => href(["vms", vm.project, vm.name, "files"], { path: path.join("/") });
  const choose = async (input: HTMLInputElement) => {
    const file = input.files?.[0];
    if (file) open(await uploadAction(vm, folder, file));
    input.value = "";
  };
  const name = (entry: Entry) =>
    entry.kind === "d" ? <a href={url([...parts, entry.name])}>{shown(entry.name)}/</a> : shown(entry.name);
  return (
    <>
      <div class="toolbar">
        <nav aria-label="Folder" class="path">
          <a href={url([])}>{vm.name}:/</a>
          {parts.map((part, index) => (
            <a key={parts.slice(0, index + 1).join("/")} href={url(parts.slice(0, index + 1))}>
              {shown(part)}/
            </a>
          ))}
        </nav>
        <button type="button" class="end" onClick={query.reload}>
          Refresh
        </button>
        <label class="button">
          Upload a file
          <input type="file" class="unseen" onChange={(event) => choose(event.currentTarget)} />
        </label>
      </div>
      {query.data?.hasMore && <Note tone="warn" title="This folder has more entries than are shown." />}
      <Loaded query={query}>
        {({ entries }) => (
          <Table
            label="Files"
            rows={entries}
            id={(entry) => entry.name}
            empty={<Empty title="This folder is empty" />}
            columns={[
              { title: "Name", cell: name },
              { title: "Size", cell: (entry) => entry.kind === "f" && bytes(entry.bytes) },
              { title: "Changed", kind: "minor", cell: (entry) => <Time ms={entry.changedMs} /> },
              {
                title: "Actions",
                kind: "actions",
                cell: (entry) => (
                  <Actions
                    about={shown(entry.name)}
                    of={[entry.kind !== "o" && downloadAction(vm, folder, entry)]}
                  />
                ),
              },
            ]}
          />
        )}
      </Loaded>
    </>
  );
}

export function Files({ vm }: { vm: VmView }) {
  if (vm.phase === "running") return <Folder vm={vm} />;
  return <Empty title={`Only a running VM shows its files. This one is ${vm.phase}.`} />;
}
