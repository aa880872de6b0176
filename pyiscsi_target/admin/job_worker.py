"""The job worker under the name that a server of an earlier release starts.

Such a server keeps running after the package has been upgraded.
"""

from .actions.job_worker import main

if __name__ == "__main__":
    main()
