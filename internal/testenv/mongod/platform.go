package mongod

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// archivePath returns the path of MongoDB's official archive on the download site, as described in
// https://www.mongodb.com/docs/v7.0/tutorial/verify-mongodb-packages/.
// osRelease is the text of /etc/os-release.
func archivePath(goos, goarch, osRelease, version string) (string, error) {
	arch := map[string]string{
		"linux/amd64": "x86_64", "linux/arm64": "aarch64", "darwin/amd64": "x86_64", "darwin/arm64": "arm64",
	}[goos+"/"+goarch]
	if arch == "" {
		return "", fmt.Errorf("no MongoDB archive is known for %s/%s", goos, goarch)
	}
	if goos == "darwin" {
		return fmt.Sprintf("osx/mongodb-macos-%s-%s.tgz", arch, version), nil
	}
	build, err := selectLinuxBuild(parseOSRelease(osRelease), arch, version)
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("linux/mongodb-linux-%s-%s-%s.tgz", arch, build, version), nil
}

// selectLinuxBuild chooses a MongoDB build that matches the distribution's glibc, OpenSSL and libcurl. It
// uses only builds that exist for both architectures, so Debian gets the Ubuntu build.
func selectLinuxBuild(release map[string]string, arch, version string) (string, error) {
	id := release["ID"]
	major := majorVersion(release["VERSION_ID"])
	family := append(strings.Fields(release["ID_LIKE"]), id)
	redHat := slices.Contains(family, "rhel") || slices.Contains(family, "fedora")
	switch {
	case slices.Contains(family, "alpine"):
		return "", fmt.Errorf("MongoDB publishes no archive for %s, which has no glibc", id)
	case id == "amzn":
		return "amazon" + strconv.Itoa(major), nil
	case redHat && major == 8:
		return selectRHEL8Build(arch, version), nil
	case redHat && majorVersion(version) >= 8:
		return "rhel93", nil
	case redHat:
		return "rhel90", nil
	case id == "debian" && major == 11, release["UBUNTU_CODENAME"] == "focal": // OpenSSL 1.1
		return "ubuntu2004", nil
	default:
		return "ubuntu2204", nil
	}
}

// selectRHEL8Build returns the build's name, which changed in MongoDB 6.0.17 and 7.0.13 (SERVER-92375).
func selectRHEL8Build(arch, version string) string {
	firstRenamedPatch := map[int]int{6: 17, 7: 13}[majorVersion(version)]
	patch, _ := strconv.Atoi(version[strings.LastIndex(version, ".")+1:])
	switch {
	case patch >= firstRenamedPatch:
		return "rhel8"
	case arch == "aarch64":
		return "rhel82"
	}
	return "rhel80"
}

func parseOSRelease(text string) map[string]string {
	values := map[string]string{}
	for line := range strings.Lines(text) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		values[key] = strings.Trim(value, `"'`)
	}
	return values
}

// majorVersion returns 0 for a version that does not begin with a number.
func majorVersion(version string) int {
	major, _, _ := strings.Cut(version, ".")
	n, _ := strconv.Atoi(major)
	return n
}
