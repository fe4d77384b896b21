// The images of the cluster and of projects.

import { pullImage, removeImage } from "../actions/images";
import { api, items, within } from "../api/client";
import { useList } from "../api/projects";
import type { Query } from "../api/query";
import type { ImageView } from "../api/schema";
import { vms } from "../api/vms";
import { bytes } from "../lib/format";
import { Page, Time } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Empty } from "../parts/states";
import { QueryTable } from "../parts/table";

const keyOf = (image: ImageView) => `${image.name} ${image.project}`;

/** The list of each project also has the common images. */
export function useImages(): Query<ImageView[]> {
  const read = (project: string) => items(api.GET("/v1/projects/{project}/images", within(project)));
  const query = useList("images", read, { kinds: ["image"] });
  return { ...query, data: query.data && [...new Map(query.data.map((it) => [keyOf(it), it])).values()] };
}

export function Images() {
  const users = (image: ImageView) => vms.value.filter((vm) => vm.image_digest === image.digest).length;
  const query = useImages();
  return (
    <Page title="Images" actions={<Actions of={[pullImage()]} isPrimary />}>
      <QueryTable
        label="Images"
        query={query}
        id={keyOf}
        empty={
          <Empty title="No images" command="blixard pull alpine">
            The first VM of an image pulls it.
          </Empty>
        }
        columns={[
          { title: "Name", cell: (it) => it.name },
          { title: "Project", kind: "minor", cell: (it) => it.project || <span class="faint">all</span> },
          { title: "Size", cell: (it) => bytes(it.size_bytes) },
          { title: "VMs", kind: "minor", cell: users },
          {
            title: "Digest",
            kind: "minor",
            cell: (it) => <code>{it.digest.replace("sha256:", "").slice(0, 12)}</code>,
          },
          { title: "Added", kind: "minor", cell: (it) => <Time ms={it.created_at_ms} /> },
          {
            title: "Actions",
            kind: "actions",
            cell: (it) => <Actions about={it.name} of={[removeImage(it, query.data)]} />,
          },
        ]}
      />
    </Page>
  );
}
