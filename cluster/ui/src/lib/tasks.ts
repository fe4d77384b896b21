// Runs requests side by side.

/** Like `Promise.all(list.map(work))`, with at most `count` at a time. */
export async function atMost<T, R>(count: number, list: T[], work: (item: T) => Promise<R>): Promise<R[]> {
  const results: R[] = [];
  const queue = list.entries();
  const worker = async () => {
    for (const [index, item] of queue) results[index] = await work(item);
  };
  await Promise.all(Array.from({ length: count }, worker));
  return results;
}
