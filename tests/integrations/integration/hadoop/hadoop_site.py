"""Real HDFS and YARN with one node each, on which Spark and MapReduce run as cheaply as they can.

Hadoop listens on many ports and asks for no password. So it runs only in a network namespace that has nothing
but loopback, where it can also keep its usual ports.
"""

import asyncio
import os
import shutil
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import distribution
from pathlib import Path
from xml.sax.saxutils import escape

import httpx
from isolation import is_isolated
from lab import servers as lab
from lab.servers.keeper_client import KeeperHandle, tail

START_S = 300
RESOURCE_MANAGER = "http://127.0.0.1:8088"
NAME_NODE = "http://127.0.0.1:9870"
USER = "coterie"
SERVERS = {
    "namenode": "org.apache.hadoop.hdfs.server.namenode.NameNode",
    "datanode": "org.apache.hadoop.hdfs.server.datanode.DataNode",
    "resourcemanager": "org.apache.hadoop.yarn.server.resourcemanager.ResourceManager",
    "nodemanager": "org.apache.hadoop.yarn.server.nodemanager.NodeManager",
}
JAVA_OPTIONS = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Djava.net.preferIPv4Stack=true"
LOGGING = """\
log4j.rootLogger=INFO,console
log4j.appender.console=org.apache.log4j.ConsoleAppender
log4j.appender.console.target=System.err
log4j.appender.console.layout=org.apache.log4j.PatternLayout
log4j.appender.console.layout.ConversionPattern=%d %p %c{1}: %m%n
"""
HDFS = {
    "dfs.replication": 1,
    "dfs.permissions.enabled": "false",
    "dfs.datanode.hostname": "localhost",
}
YARN = {
    "yarn.resourcemanager.hostname": "127.0.0.1",
    "yarn.resourcemanager.scheduler.class": (
        "org.apache.hadoop.yarn.server.resourcemanager.scheduler.fifo.FifoScheduler"
    ),
    "yarn.resourcemanager.am.max-attempts": 1,
    "yarn.resourcemanager.connect.retry-interval.ms": 1000,
    "yarn.scheduler.minimum-allocation-mb": 128,
    "yarn.node-attribute.fs-store.root-dir": "file://${hadoop.tmp.dir}/attributes",
    "yarn.nodemanager.log-dirs": "${hadoop.tmp.dir}/containers",
    "yarn.nodemanager.hostname": "localhost",
    "yarn.nodemanager.resource.memory-mb": 8192,
    "yarn.nodemanager.aux-services": "mapreduce_shuffle",
    "yarn.nodemanager.env-whitelist": "JAVA_HOME,JAVA_TOOL_OPTIONS,PATH,SPARK_LOCAL_IP",
    "yarn.nodemanager.container-monitor.enabled": "false",
    "yarn.nodemanager.disk-health-checker.enable": "false",  # It refuses a disk that is 90% full.
}
MAPREDUCE = {
    "mapreduce.framework.name": "yarn",
    "mapreduce.job.ubertask.enable": "true",  # A small job runs inside its application master.
    "mapreduce.client.submit.file.replication": 1,
    "mapreduce.client.completion.pollinterval": 500,
    "mapreduce.task.io.sort.mb": 8,
    "mapreduce.map.memory.mb": 384,
    "mapreduce.reduce.memory.mb": 384,
    "yarn.app.mapreduce.am.resource.mb": 512,
    "yarn.app.mapreduce.am.command-opts": "-Xmx256m",
}
SPARK = {
    "spark.driver.memory": "512m",
    "spark.executor.memory": "512m",
    "spark.executor.instances": 1,
    "spark.sql.shuffle.partitions": 2,
    "spark.ui.enabled": "false",
    "spark.pyspark.python": sys.executable,
}


@dataclass(frozen=True, kw_only=True)
class Site:
    """A running Hadoop. The two commands are to be continued, and need the variables in `environment`."""

    url: str
    environment: dict[str, str]
    spark_submit: list[str]
    wordcount: list[str]

    async def put(self, path: str, text: str) -> None:
        """Write a file to HDFS, and the folders above it."""
        await _ask_hdfs("PUT", path, {"op": "CREATE", "overwrite": "true"}, text)

    async def read(self, path: str) -> str:
        """Return the text of a file in HDFS."""
        return await _ask_hdfs("GET", path, {"op": "OPEN"})


async def _ask_hdfs(method: str, path: str, query: dict[str, str], text: str | None = None) -> str:
    async with httpx.AsyncClient(timeout=120, trust_env=False) as client:
        url = f"{NAME_NODE}/webhdfs/v1{path}"
        reply = await client.request(method, url, params=query | {"user.name": USER})
        if reply.is_redirect:  # To the DataNode.
            reply = await client.request(method, reply.headers["location"], content=text)
        return reply.raise_for_status().text


def _xml(settings: Mapping[str, object]) -> str:
    lines = (
        f"<property><name>{name}</name><value>{escape(str(value))}</value></property>\n"
        for name, value in settings.items()
    )
    return f"<configuration>\n{''.join(lines)}</configuration>\n"


def _configure(folder: Path) -> tuple[Site, list[str]]:
    """Write the configuration. Return the site, and the beginning of a command that runs a Hadoop class."""
    conf, jars = folder / "conf", lab.find("hadoop").path.parent / "jars"
    submit, spark = lab.find("spark").path, Path(str(distribution("pyspark").locate_file("pyspark")))
    java = Path(shutil.which("java") or "java").resolve()
    # With `local:`, Spark's files are used where they are, and not uploaded for each job.
    archives = ",".join(f"local:{path}" for path in sorted(spark.glob("python/lib/*.zip")))
    defaults = SPARK | {"spark.yarn.jars": f"local:{spark}/jars/*"}
    files = {
        "core-site.xml": _xml({"fs.defaultFS": "hdfs://127.0.0.1:8020", "hadoop.tmp.dir": folder}),
        "hdfs-site.xml": _xml(HDFS),
        "yarn-site.xml": _xml(YARN),
        "mapred-site.xml": _xml(MAPREDUCE | {"mapreduce.application.classpath": f"{conf},{jars}/*"}),
        "spark-defaults.conf": "".join(f"{name} {value}\n" for name, value in defaults.items()),
        "log4j.properties": LOGGING,
    }
    for name in ("hdfs", "datanode", "static"):  # HDFS insists on folders of web pages, which its jar lacks.
        (conf / "webapps" / name).mkdir(parents=True)
    for name, text in files.items():
        (conf / name).write_text(text)
    run_class = [str(java), "-Xmx256m", "--add-opens=java.base/java.lang=ALL-UNNAMED"]
    run_class += [f"-Djava.io.tmpdir={folder}", "-cp", f"{conf}{os.pathsep}{jars}/*"]
    site = Site(
        url=RESOURCE_MANAGER,
        environment={
            "HADOOP_CONF_DIR": str(conf),
            "HADOOP_USER_NAME": USER,
            "JAVA_HOME": str(java.parents[1]),
            "JAVA_TOOL_OPTIONS": JAVA_OPTIONS,
            "PYSPARK_ARCHIVES_PATH": archives,
            "SPARK_CONF_DIR": str(conf),
            "SPARK_HOME": str(spark),
            "SPARK_LOCAL_IP": "127.0.0.1",
        },
        spark_submit=[str(submit), "--master", "yarn", "--deploy-mode", "cluster"],
        # There is no history server to ask about a job that has ended. A file cannot set an empty value.
        wordcount=[*run_class, "org.apache.hadoop.examples.WordCount", "-Dmapreduce.jobhistory.address="],
    )
    return site, run_class


async def _serves(client: httpx.AsyncClient) -> bool:
    """Return whether the NodeManager and the DataNode have joined, and HDFS takes writes."""
    with suppress(httpx.HTTPError, LookupError):
        yarn = (await client.get(f"{RESOURCE_MANAGER}/ws/v1/cluster/metrics")).raise_for_status().json()
        query = {"qry": "Hadoop:service=NameNode,name=FSNamesystemState"}
        hdfs = (await client.get(f"{NAME_NODE}/jmx", params=query)).raise_for_status().json()["beans"][0]
        has_room = yarn["clusterMetrics"]["totalMB"] and hdfs["CapacityRemaining"]
        return bool(has_room and hdfs["FSState"] == "Operational")
    return False


@asynccontextmanager
async def hadoop(folder: Path) -> AsyncIterator[Site]:
    """Run HDFS and YARN. `folder` gets their data and logs, and in `containers` the logs of the jobs."""
    if not is_isolated():
        raise RuntimeError("Hadoop needs a network namespace: begin the test with `ran_isolated`")
    (site, run_class), keeper = _configure(folder), KeeperHandle()
    logs = {name: folder / f"{name}.log" for name in SERVERS}
    await keeper.start()
    try:
        formatting = [*run_class, SERVERS["namenode"], "-format", "-nonInteractive"]
        await keeper.run(formatting, log=folder / "format.log", env=site.environment, within_s=START_S)
        for name, main in SERVERS.items():
            await keeper.spawn(name, [*run_class, main], log=logs[name], env=site.environment)
        async with asyncio.timeout(START_S), httpx.AsyncClient(trust_env=False) as client:
            while not await _serves(client):
                for name, log in logs.items():
                    assert keeper.exit_code(name) is None, f"the {name} has ended\n{tail(log)}"
                await asyncio.sleep(0.5)
        yield site
    finally:
        await keeper.end()
