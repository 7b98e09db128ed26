"""Converts the results of `azimuth scenario run` to JUnit XML.

Each run is a test suite, with one test case for its result and one for each expectation. "Not verified" is a
failure and not a skip, because CI systems treat a skip as success. Scaled limits and late steps are in the
output of the result's test case.
"""

from collections.abc import Iterable, Mapping
from typing import Any
from xml.etree.ElementTree import Element, SubElement, indent, tostring

from azimuth.cluster.live.app.program import printable
from azimuth.cluster.live.app.report import programs_of
from azimuth.cluster.live.report.text import deviations, reason_of

VIOLATIONS_LISTED_MAX = 50

Result = Mapping[str, Any]


def junit_xml(results: Iterable[Result]) -> str:
    """Return the XML document for the JSON results of runs. A result with the key "error" is of a run that
    could not finish."""
    root = Element("testsuites", name="azimuth")
    root.extend(map(_suite, results))
    for element in (root, *root):
        for attribute, tag in (("tests", "testcase"), ("failures", "failure"), ("errors", "error")):
            element.set(attribute, str(len(list(element.iter(tag)))))
    for element in root.iter():  # XML cannot contain most control characters, not even escaped
        element.text = element.text and printable(element.text)
        element.attrib = {key: printable(value) for key, value in element.attrib.items()}
    indent(root)
    return f'<?xml version="1.0" encoding="utf-8"?>\n{tostring(root, encoding="unicode")}\n'


def _suite(result: Result) -> Element:
    subject = result.get("subject", "azimuth")
    where = f"{result['on']}, seed {result['seed']}" + ("" if subject == "azimuth" else f", {subject}")
    name = f"{result['scenario']} ({where})"
    suite = Element("testsuite", name=name, time=f"{result.get('ran_ms', 0) / 1000:.3f}")
    overall = SubElement(suite, "testcase", classname=name, name="result", time=suite.attrib["time"])
    if "error" in result:
        SubElement(overall, "error", message=result["error"])
        return suite
    if not result["ok"]:
        verdict = result["result"] if subject == "azimuth" else "not_as_expected"
        message = f"{verdict.replace('_', ' ')}: {reason_of(result)}"
        SubElement(overall, "failure", type=verdict, message=message).text = f"{message}\n{_details(result)}"
    for check in result["expectations"]:
        case = SubElement(suite, "testcase", classname=name, name=check["what"])
        if not check["met"]:
            message = f"{check['result'].replace('_', ' ')}: {check['found'] or check['what']}"
            SubElement(case, "failure", type=check["result"], message=message)
    outputs = deviations(result)
    outputs += [f"$ {program['command']}\n{program['output']}" for _, _, program in programs_of(result)]
    if outputs:
        SubElement(overall, "system-out").text = "\n".join(outputs)
    return suite


def _details(result: Result) -> str:
    lines = [f"{each['kind']}: {each['text']}" for each in result["violations"][:VIOLATIONS_LISTED_MAX]]
    places = (("Report", "report"), ("Logs", "logs"), ("Again", "command"))
    return "\n".join(lines + [f"{label}: {result[key]}" for label, key in places if result.get(key)])
