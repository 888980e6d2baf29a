"""A program that runs commands as jobs of YARN."""

from coterie import App
from coterie.integrations.yarn import Application, Yarn

app = App("nightly")
# The first ResourceManager is down.
yarn = Yarn(app, "http://127.0.0.1:1", "http://127.0.0.1:8088", user="coterie")


@app.workflow
async def run_job(command: list[str]) -> Application:
    return await yarn.job(*command)
