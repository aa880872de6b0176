# Serves /config/config.toml. How to run it: docs/installation.md

# The version comes from Git. Restore the files that .dockerignore omits, or it would be marked as
# modified.
FROM python:3.14 AS build
WORKDIR /src
COPY . .
RUN if [ -e .git ]; then git ls-files --deleted -z | xargs -0r git checkout --quiet --; fi \
    && pip wheel --no-cache-dir --no-deps --wheel-dir /wheel .

# Of 3.11 to 3.14, this one took the least CPU for reads of 4 KiB and 1 MiB and writes of 4 KiB
# (`qemu-img bench`, median of 5 rounds).
FROM python:3.14-slim
# For `on_problem` notifications.
RUN apt-get update && apt-get install --yes --no-install-recommends curl && rm -r /var/lib/apt/lists
WORKDIR /src
# The dependencies have a separate layer, which stays cached when the code changes.
COPY pyproject.toml .
RUN python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")' > requirements.txt \
    && pip install --no-cache-dir --root-user-action=ignore -r requirements.txt
COPY --from=build /wheel /wheel
# Scripts may call the program by its old path, /opt/pyiscsi-target/bin/pyiscsi-target.
RUN pip install --no-cache-dir --root-user-action=ignore --no-deps /wheel/*.whl \
    && ln -s /usr/local /opt/pyiscsi-target

# Root owns this directory, so that disks cannot end up in the container's writable layer by mistake.
# A derived image that contains its config can write there.
WORKDIR /config
ONBUILD USER root
ONBUILD RUN chown 1000:1000 /config
ONBUILD USER 1000:1000
ENV PYISCSI_TARGET_VOLUME=/config
USER 1000:1000
EXPOSE 3260
# Queries the control socket in the state directory. A standby gateway also responds.
HEALTHCHECK --start-period=30s CMD ["python", "-c", "import glob, os, pathlib; from pyiscsi_target.admin.control import ask; ask(pathlib.Path(max(glob.glob('*/control'), key=os.path.getmtime)).parent, 'status')"]
ENTRYPOINT ["pyiscsi-target"]
CMD ["serve", "config.toml"]
