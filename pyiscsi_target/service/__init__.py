"""Running the server under a service manager: systemd on Linux, the SCM on Windows.

The Windows service calls the Win32 API through ctypes, because pywin32's service host does not
work from a virtual environment (github.com/mhammond/pywin32/issues/1450).
"""
