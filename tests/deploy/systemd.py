"""Runs the Debian package under systemd: one node as installed, then the three machines of docs/deployment.md."""

import re
import time

from machines import DEPLOY, FOLDER, KEY, SECRET, WAIT
from machines import Call, Machine, api, http, prepare_host, require, shell, step, until

machines = [Machine(number) for number in (1, 2, 3)]
first = machines[0]
ADDRESS = f"{first.ip}:7880"
CONFIG = "/etc/flotilla/flotilla.yaml"
URL = "wss://rtc.example.org"


def keys():
    return tuple(first.run("head -1 /etc/flotilla/keys.yaml").split(": "))


def start_call():
    return Call(URL, keys(), SSL_CERT_FILE=f"{FOLDER}/share/ca.pem")


def wait_until_healthy(machine):
    def status():
        return machine.run(f"flotilla cluster status --config {CONFIG}", check=False)

    is_healthy = until(lambda: status().startswith("healthy"), 2 * WAIT, 1)
    require(is_healthy, lambda: status() + machine.run("journalctl -u flotilla -o cat -n 6"))


def install():
    prepare_host()
    shell(f"DPKG_DEB_COMPRESSOR_TYPE=none {DEPLOY}/debian/build.sh {FOLDER}/share/flotilla {FOLDER}/share")
    for machine in machines:
        machine.create()
        machine.run("dpkg --install /share/flotilla_*.deb")
    return first.run("systemctl --version | head -1")


def static_checks():
    warnings = first.run("systemd-analyze verify --man=false flotilla.service")
    require(not warnings, warnings)
    first.run("systemd-analyze security --offline=true --threshold=20 /lib/systemd/system/flotilla.service")
    modes = first.run("cd /etc/flotilla; stat -c '%U:%G %a' keys.yaml cluster.secret admin.token")
    require(modes.splitlines() == ["root:flotilla 640"] * 3, modes)


def single_node():
    try:
        first.run("systemctl start flotilla")
        wait_until_healthy(first)
        process = first.run("cat /proc/$(systemctl show -P MainPID flotilla)/status")
        require("Seccomp:\t2" in process, "set-up: the sandbox is off")
        return Call(f"ws://{ADDRESS}", keys()).end()
    finally:
        first.run("systemctl stop flotilla; rm -rf /var/lib/flotilla")


def three_machines():
    first.run(r"""cd /share
        new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        $new -subj /CN=ca -keyout ca.key -out ca.pem
        $new -CA ca.pem -CAkey ca.key -subj /CN=rtc -addext subjectAltName=DNS:rtc.example.org \
            -addext basicConstraints=CA:FALSE -keyout privkey.pem -out fullchain.pem
        install -m 640 fullchain.pem privkey.pem /etc/flotilla""")
    names = " ".join(machine.name for machine in machines)
    first.run(f"flotilla config generate --domain rtc.example.org --output /share/generated {names}; cp /share/generated/* /etc/flotilla")
    own = r"s|^  acme:|  cert_file: /etc/flotilla/fullchain.pem|; s|^    domains:.*|  key_file: /etc/flotilla/privkey.pem|"
    first.run(f"sed -i '{own}' {CONFIG}")
    first.run("cp -r /etc/flotilla /share/etc")
    for machine in machines:
        machine.run("cp /share/etc/* /etc/flotilla; systemctl enable --now flotilla")
    wait_until_healthy(first)


def doctor():
    key, secret = keys()
    first.run(f"SSL_CERT_FILE=/share/ca.pem LIVEKIT_API_KEY={key} LIVEKIT_API_SECRET={secret} flotilla doctor {URL}")


def during_a_call(action):
    """Applies `action` to one machine after the other."""
    call = start_call()
    for machine in machines:
        action(machine)
        wait_until_healthy(machine)
    return call.end()


def upgrade(machine):
    machine.run("dpkg --install /share/flotilla_*.deb; systemctl restart flotilla")


def kill(machine):
    machine.run("systemctl kill -s KILL flotilla; sleep 5")


def reboot(machine):
    machine.power_off(clean=True)
    machine.boot()


def reload():
    first.run(f"echo '{KEY}: {SECRET}' >>/etc/flotilla/keys.yaml; systemctl reload flotilla")
    require(until(lambda: api(ADDRESS, "RoomService/ListRooms")[0] == 200, 5), "the new key is refused")


def restart_means_ready():
    first.run("systemctl restart flotilla")
    answer = http(f"http://{ADDRESS}/readyz")
    wait_until_healthy(first)
    require(answer[0] == 200, f"`systemctl restart` returned before the node was ready: {answer}")


def bad_file():
    try:
        output = first.run(f"""echo 'prot: 1' >>{CONFIG}
            systemctl restart flotilla && echo succeeded
            sleep 15
            systemctl show -p NRestarts -p ActiveState flotilla""")
        require("succeeded" not in output, f"with a misspelt key, `systemctl restart` {output} after 15 s")
    finally:
        first.run(f"sed -i /^prot:/d {CONFIG}; systemctl reset-failed; systemctl restart flotilla")
        wait_until_healthy(first)


def recording_folder():
    """Records into a folder of the service's user, outside the state directory."""
    for machine in machines:
        machine.run(f"""install -d -o flotilla /srv/recordings
            echo 'recording: {{ directory: /srv/recordings }}' >>{CONFIG}
            systemctl restart flotilla""")
        wait_until_healthy(machine)
    call = start_call()
    request = {"room_name": call.room, "audio_only": True, "file_outputs": [{"filepath": "call.ogg"}]}
    status, body = api(ADDRESS, "Egress/StartRoomCompositeEgress", keys(), **request)
    time.sleep(4)
    call.end(gap=30)
    require(status == 200, f"{status} {body}")
    api(ADDRESS, "Egress/StopEgress", keys(), egress_id=re.search(r"EG_\w+", body)[0])
    exists = until(lambda: any(machine.run("find /srv/recordings -name call.ogg") for machine in machines), 20)
    require(exists, lambda: re.findall(r'"(?:status|error)":"[^"]+', api(ADDRESS, "Egress/ListEgress", keys())[1]))


def purge():
    first.run("dpkg --purge flotilla; test -d /var/lib/flotilla")
    require(http(f"http://{ADDRESS}/livez")[0] == 0, "the node still runs")


def main():
    step("systemd_install", install, always=True)
    step("systemd_static_checks", static_checks)
    step("systemd_single_node", single_node)
    step("systemd_three_machines", three_machines, always=True)
    step("systemd_doctor", doctor)
    step("systemd_upgrade_during_a_call", lambda: during_a_call(upgrade))
    step("systemd_kill_during_a_call", lambda: during_a_call(kill))
    step("systemd_reboot_during_a_call", lambda: during_a_call(reboot))
    step("systemd_reload", reload)
    step("systemd_restart_means_ready", restart_means_ready)
    step("systemd_bad_file_fails_the_start", bad_file)
    step("systemd_recording_folder", recording_folder)
    for machine in machines:
        machine.run(f"journalctl -u flotilla -o cat >/share/systemd-{machine.name}.log")
    step("systemd_purge", purge)


if __name__ == "__main__":
    main()
