package main

import (
	"strings"

	"github.com/execstore/mongostore/internal/admin"
)

// nearestName returns the name that the user most likely meant by text, or "" if none is close. It allows for case,
// surrounding spaces and quotes, a small typo, and a missing end.
func nearestName(text string, names []string) (nearest string) {
	const maxLength = 200 // the cost of editDistance is quadratic
	typed := []rune(strings.ToLower(admin.StripPasted(text)))
	if len(typed) == 0 || len(typed) > maxLength {
		return ""
	}
	allowed := min(len(typed)/3, 2)
	best := allowed + 2
	for _, name := range names {
		lower := strings.ToLower(admin.TrimInvisible(name))
		distance := editDistance(typed, []rune(truncate(lower, 2*maxLength)))
		if distance > allowed {
			if len(typed) < 3 || !strings.HasPrefix(lower, string(typed)) {
				continue
			}
			distance = allowed + 1
		}
		if distance < best {
			nearest = name
			best = distance
		}
	}
	return nearest
}

// editDistance counts the insertions, deletions, substitutions and swaps of neighbors that turn a into b.
func editDistance(a, b []rune) int {
	d := make([][]int, len(a)+1)
	for i := range d {
		d[i] = make([]int, len(b)+1)
		for j := range d[i] {
			if i == 0 || j == 0 {
				d[i][j] = i + j
				continue
			}
			d[i][j] = min(d[i-1][j], d[i][j-1], d[i-1][j-1]) + 1
			if a[i-1] == b[j-1] {
				d[i][j] = d[i-1][j-1]
			} else if i > 1 && j > 1 && a[i-1] == b[j-2] && a[i-2] == b[j-1] {
				d[i][j] = min(d[i][j], d[i-2][j-2]+1)
			}
		}
	}
	return d[len(a)][len(b)]
}

// didYouMean returns the end of a message that suggests name, or "" if name is empty.
func didYouMean(name string) string {
	if name == "" {
		return ""
	}
	return " (did you mean " + shellQuoteID(name) + "?)"
}
