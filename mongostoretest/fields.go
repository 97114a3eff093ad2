package mongostoretest

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// fieldValues maps field paths, such as items[2].cents, to formatted values.
type fieldValues map[string]string

// maxExtendedPathBytes keeps the keys of fieldValues in proportion to the data, because each key repeats the path of its parent.
const maxExtendedPathBytes = 256

// addScalarsByFieldPath adds each scalar nested in a JSON value to the map, under a key such as "items[2].cents".
// Every key starts with path, which is "" for a whole document. A value with a very long path is added whole.
func (f fieldValues) addScalarsByFieldPath(path string, v any) {
	if len(path) > maxExtendedPathBytes {
		f[path] = formatValue(v)
		return
	}
	switch v := v.(type) {
	case map[string]any:
		for key, value := range v {
			if strings.HasPrefix(key, "$") { // an Extended JSON object such as {"$date": ...} represents a single value
				f[path] = formatValue(v)
				return
			}
			f.addScalarsByFieldPath(strings.TrimPrefix(path+"."+key, "."), value)
		}
	case []any:
		for i, value := range v {
			f.addScalarsByFieldPath(fmt.Sprintf("%s[%d]", path, i), value)
		}
	default:
		f[path] = formatValue(v)
	}
}

// differingPaths returns the sorted paths whose values differ between f and others.
func (f fieldValues) differingPaths(others fieldValues) (paths []string) {
	all := maps.Collect(maps.All(f))
	maps.Copy(all, others)
	for _, path := range slices.Sorted(maps.Keys(all)) {
		if f[path] != others[path] {
			paths = append(paths, path)
		}
	}
	return paths
}

func (f fieldValues) String() string {
	var all []string
	for _, path := range slices.Sorted(maps.Keys(f)) {
		all = append(all, path+": "+f[path])
	}
	return strings.Join(all, ", ")
}

func (f fieldValues) valueOrAbsent(path string) string { return cmp.Or(f[path], "(absent)") }

// formatDiff returns one line per differing field, such as "balance: got 500, want 750".
func formatDiff(got, want any) string {
	gotFields := fieldValues{}
	wantFields := fieldValues{}
	gotFields.addScalarsByFieldPath("", parseJSON([]byte(jsonOrErrorText(got))))
	wantFields.addScalarsByFieldPath("", parseJSON([]byte(jsonOrErrorText(want))))
	var lines []string
	for _, path := range gotFields.differingPaths(wantFields) {
		lines = append(lines, "  "+strings.TrimPrefix(path+": ", ": ")+"got "+gotFields.valueOrAbsent(path)+", want "+wantFields.valueOrAbsent(path))
	}
	if lines == nil { // the values differ in fields that JSON omits
		return fmt.Sprintf("  got  %+v\n  want %+v", got, want)
	}
	return strings.Join(lines, "\n")
}
