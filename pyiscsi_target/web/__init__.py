"""The web UI, its API and `/metrics`, served by a separate process that queries the server.

No browser, scrape or bug in this package can therefore block a disk or delay a shutdown.
`admin.hosting.web_process` starts the process.
"""
