// The anomalies that the caller may see.

import { api, items } from "./client";
import { type Query, useQuery } from "./query";
import type { Anomaly } from "./schema";
import { vms, vmsLoad } from "./vms";

export function useAnomalies(): Query<Anomaly[]> {
  const query = useQuery("anomalies", () => items(api.GET("/v1/anomalies")), { kinds: ["anomaly"] });
  // The anomaly of a removed VM ends only with the next sample of its node.
  const exists = ({ vm }: Anomaly) =>
    !vm || vmsLoad.value !== "complete" || vms.value.some((it) => it.id === vm.id);
  return { ...query, data: query.data?.filter(exists) };
}
