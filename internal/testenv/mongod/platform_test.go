package mongod

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestArchivePath(t *testing.T) {
	t.Parallel()
	const rocky = "ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\nVERSION_ID="
	for _, c := range []struct{ goos, goarch, osRelease, version, want string }{
		{"darwin", "amd64", "", "7.0.18", "osx/mongodb-macos-x86_64-7.0.18.tgz"},
		{"darwin", "arm64", "", "7.0.18", "osx/mongodb-macos-arm64-7.0.18.tgz"},
		{"linux", "amd64", "ID=ubuntu\nVERSION_ID=\"24.04\"", "7.0.18", "linux/mongodb-linux-x86_64-ubuntu2204-7.0.18.tgz"},
		{"linux", "amd64", "ID=linuxmint\nUBUNTU_CODENAME=focal", "7.0.18", "linux/mongodb-linux-x86_64-ubuntu2004-7.0.18.tgz"},
		{"linux", "arm64", "ID=debian\nVERSION_ID=\"11\"", "7.0.18", "linux/mongodb-linux-aarch64-ubuntu2004-7.0.18.tgz"},
		{"linux", "arm64", "ID=debian\nVERSION_ID=\"12\"", "7.0.18", "linux/mongodb-linux-aarch64-ubuntu2204-7.0.18.tgz"},
		{"linux", "amd64", rocky + "8.10", "7.0.18", "linux/mongodb-linux-x86_64-rhel8-7.0.18.tgz"},
		{"linux", "amd64", rocky + "8.10", "6.0.16", "linux/mongodb-linux-x86_64-rhel80-6.0.16.tgz"},
		{"linux", "arm64", rocky + "8.10", "6.0.9", "linux/mongodb-linux-aarch64-rhel82-6.0.9.tgz"},
		{"linux", "amd64", rocky + "8.10", "6.0.17", "linux/mongodb-linux-x86_64-rhel8-6.0.17.tgz"},
		{"linux", "amd64", rocky + "8.10", "7.0.12", "linux/mongodb-linux-x86_64-rhel80-7.0.12.tgz"},
		{"linux", "arm64", rocky + "8.10", "7.0.13", "linux/mongodb-linux-aarch64-rhel8-7.0.13.tgz"},
		{"linux", "amd64", rocky + "8.10", "8.0.0", "linux/mongodb-linux-x86_64-rhel8-8.0.0.tgz"},
		{"linux", "amd64", rocky + "9.4", "8.0.6", "linux/mongodb-linux-x86_64-rhel93-8.0.6.tgz"},
		{"linux", "arm64", "ID=fedora\nVERSION_ID=42", "7.0.18", "linux/mongodb-linux-aarch64-rhel90-7.0.18.tgz"},
		{"linux", "amd64", "ID=amzn\nID_LIKE=fedora\nVERSION_ID=2023", "7.0.18", "linux/mongodb-linux-x86_64-amazon2023-7.0.18.tgz"},
		{"linux", "amd64", "", "7.0.18", "linux/mongodb-linux-x86_64-ubuntu2204-7.0.18.tgz"},
		{"linux", "amd64", "ID=alpine", "7.0.18", ""},
		{"linux", "riscv64", "", "7.0.18", ""},
		{"freebsd", "amd64", "", "7.0.18", ""},
	} {
		got, err := archivePath(c.goos, c.goarch, c.osRelease, c.version)
		require.Equal(t, c.want, got)
		require.Equal(t, c.want == "", err != nil, "%+v: %v", c, err)
	}
}
