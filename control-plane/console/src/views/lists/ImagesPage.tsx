// The images of the cluster, with their tags and the number of their copies.

import { Summaries, type ImageSummary } from "@proto/summaries_pb";
import { Layers } from "lucide-react";
import { useStream } from "@/api/query";
import { Pager, useWindow } from "@/components/Filters";
import { Time } from "@/components/Time";
import { formatBytes, plural } from "@/format";
import { Detailed, ListPage, Name, NONE, type List } from "./parts";

/** Leaves out the default registry, as the CLI does. */
const familiar = (reference: string) => reference.replace(/^docker\.io\/(library\/)?/, "");

const LIST: List<ImageSummary> = {
  title: "Images",
  description: "Stored on nodes, which pull them from each other.",
  noun: "images",
  icon: Layers,
  advice: (
    <>
      Deploy an application, or add an image with <code>gantry pull</code> or <code>gantry build</code>.
    </>
  ),
  rowKey: ({ digest }) => digest,
  columns: [
    {
      header: "Image",
      cell: ({ tags: [first, ...others] }) => (
        <Detailed detail={others.map(familiar).join(", ")}>
          {first ? <Name>{familiar(first)}</Name> : <span className="muted">Untagged</span>}
        </Detailed>
      ),
    },
    {
      header: "Digest",
      width: "130px",
      cell: ({ digest }) => (
        <span className="mono muted" title={digest}>
          {digest.replace(/^\w+:/, "").slice(0, 12)}
        </span>
      ),
    },
    { header: "Platform", width: "130px", optional: true, cell: ({ platform }) => platform || NONE },
    { header: "Stored on", width: "110px", optional: true, cell: ({ nodes }) => plural(nodes, "node") },
    { header: "Size", width: "90px", end: true, cell: ({ sizeBytes }) => formatBytes(sizeBytes) },
    {
      header: "Created",
      width: "120px",
      end: true,
      optional: true,
      cell: ({ createdAtMs }) => <Time ms={createdAtMs} />,
    },
  ],
};

export default function ImagesPage() {
  const window = useWindow();
  const query = useStream(Summaries.method.watchImages, { window }, { keepPrevious: true });
  return (
    <ListPage
      list={LIST}
      query={query}
      total={query.data?.total}
      rows={({ images }) => images}
      pager={({ total }) => <Pager window={window} total={total} />}
    />
  );
}
