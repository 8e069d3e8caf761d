"""MkDocs hooks that add linked repository files to the documentation site.

The pages link to examples and other files outside docs/, and those links must also work in a checkout. The hooks
publish each such file as a page, so the site is complete without access to the repository.
"""

import json
import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).parent.parent
HOME_PAGES = {"README.md": "index.md", "README.zh-CN.md": "zh/index.md"}
TASK_GUIDES = ("docs/guides/", "docs/zh/guides/")
LINK_TARGET = re.compile(r"(?<=\]\()(?![a-z]+:)[^)#\s]+")
CHINESE_CHARACTER = re.compile(r"[\u4e00-\u9fff]")
_sources: dict[str, str] = {}
"""The repository path of each page in the site."""


def to_site_path(path: str) -> str:
    """Return the path in the site of a file or directory in the repository."""
    if path in HOME_PAGES:
        return HOME_PAGES[path]
    site_path = path.removeprefix("docs/") if path.startswith("docs/") else f"source/{path}"
    if (ROOT / path).is_dir():
        return f"{site_path}/index.md"
    return site_path if path.startswith("docs/") or path.endswith(".md") else f"{site_path}.md"


def render_markdown(path: str) -> str:
    """Return the Markdown for a repository path: a page as it is, a directory as a list, or a file as a code block."""
    source = ROOT / path
    if source.is_dir():
        names = sorted(entry.name for entry in source.iterdir() if not entry.name.startswith((".", "__")))
        return f"# {path}\n\n" + "".join(f"- [{name}]({source.name}/{name})\n" for name in names)
    if source.suffix == ".md":
        return source.read_text()
    return f"# {path}\n\n````{source.suffix.removeprefix('.')}\n{source.read_text()}````\n"


def has_links(path: str) -> bool:
    return path.endswith(".md") or (ROOT / path).is_dir()


def resolve_link(page: str, target: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), target))


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add every existing file that can be reached by links. MkDocs reports the links to missing files."""
    _sources.clear()
    pending = [*HOME_PAGES, *(f"docs/{file.src_uri}" for file in files.documentation_pages())]
    while pending:
        path = pending.pop()
        site_path = to_site_path(path)
        if site_path in _sources or not site_path.endswith(".md") or not (ROOT / path).exists():
            continue
        _sources[site_path] = path
        markdown = render_markdown(path)
        if files.get_file_from_path(site_path) is None:
            files.append(File.generated(config, site_path, content=markdown, inclusion=InclusionLevel.NOT_IN_NAV))
        if has_links(path):
            pending += [resolve_link(path, target) for target in LINK_TARGET.findall(markdown)]
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Rewrite links between repository files as links between pages."""
    path = _sources[page.file.src_uri]
    directory = posixpath.dirname(page.file.src_uri) or "."
    if not has_links(path) or path == "CHANGELOG.md":
        page.meta["search"] = {"exclude": True}  # These pages would displace the guides.
    elif path.startswith(TASK_GUIDES):
        page.meta["search"] = {"boost": 3}
    if not has_links(path):
        return markdown
    return LINK_TARGET.sub(
        lambda link: posixpath.relpath(to_site_path(resolve_link(path, link[0])), directory), markdown
    )


def on_post_build(config: MkDocsConfig) -> None:
    """Append a zero-width space to each Chinese character in the search index.

    The theme cuts a Chinese query into terms of the index and loses the last character when it does so. If no term
    matches exactly, it uses the separator in mkdocs.yml instead, and finds every character as a prefix.
    """
    path = Path(config.site_dir, "search/search_index.json")
    index = json.loads(path.read_text())
    for section in index["docs"]:
        for field in ("title", "text"):
            section[field] = CHINESE_CHARACTER.sub("\\g<0>\u200b", section[field])
    path.write_text(json.dumps(index, ensure_ascii=False))
