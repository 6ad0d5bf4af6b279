// Lists the projects, deploys the current directory, waits for it, and follows its logs.
import { connect, readFiles, wait } from "dray";

const client = connect(); // the current context
try {
  const { projects } = await client.listProjects({});
  for (const project of projects) console.log("project", project.name);

  const applied = await client.applyCompose({ files: await readFiles(".") });
  for (const warning of applied.header?.warnings ?? []) console.warn("warning:", warning);

  await wait(client, applied);
  console.log(applied.project, "has converged");

  const query = { project: applied.project, follow: true };
  for await (const { lines } of client.streamLogs({ query })) {
    for (const { slot, line } of lines) {
      console.log(`${slot?.service} | ${new TextDecoder().decode(line)}`);
    }
  }
} finally {
  client.close();
}
